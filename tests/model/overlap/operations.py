"""The operations that overlap. Each records in a ``Ledger`` what it has promised to its caller."""

import contextlib
import datetime as dt
import secrets
from collections.abc import Callable

import attrs
import sqlalchemy as sa

from pragmatic_ddd.errors import SubscriptionError
from pragmatic_ddd.ports.deliveries import DeliveryResult, DeliveryStatus
from pragmatic_ddd.ports.outbox_message import Reservation, StoredMessage
from tests.model.overlap.database import Database
from tests.model.overlap.system import (
    AGGREGATE,
    FIRST_EVENT,
    FOLLOWER,
    LEASE,
    MAIN,
    Effect,
    Process,
    message_id_of,
)
from tests.support.databases import READ_COMMITTED

POSTPONED_EVENT = 9


@attrs.define
class Ledger:
    """What must be true once all work has finished. Events are identified by their numbers.

    Attributes:
        earlier: The events of the starting state.
        same_key: Two jobs with one key, in the order in which they must be handled.
        accepted: The events that must be handled, unless they were skipped or erased.
        cancelled: The events of timers that must not fire.
        replaced: The events of timers that may have fired before they were replaced.
        skipped: The events that an operator has skipped for the main subscriber.
        effects_at_erasure: The effects that existed when an erasure returned.
        late_successes: The calls without a session whose late success was accepted.
        shared_successes: The calls without a session that a shared commit has marked.
        is_renamed: Whether the main subscriber has its new name.
    """

    earlier: frozenset[int] = frozenset()
    same_key: tuple[int, ...] = ()
    accepted: frozenset[int] = frozenset()
    cancelled: frozenset[int] = frozenset()
    replaced: frozenset[int] = frozenset()
    skipped: frozenset[int] = frozenset()
    effects_at_erasure: frozenset[Effect] | None = None
    late_successes: frozenset[Effect] = frozenset()
    shared_successes: frozenset[Effect] = frozenset()
    is_renamed: bool = False
    _last_number: int = 0

    def next_number(self) -> int:
        self._last_number += 1
        return self._last_number


@attrs.frozen(kw_only=True)
class Context:
    """What an operation works with.

    Attributes:
        process: A process that the other operation does not use.
        owner: The process that holds the claims of the starting state.
        successor: A process of the release in which the main subscriber has its new name.
    """

    process: Process
    owner: Process
    successor: Process
    ledger: Ledger
    database: Database


def store(context: Context) -> None:
    """Receive the next event, claim it on insert if possible, and handle it."""
    number = max(context.ledger.earlier) + 1
    context.process.receive([number], may_claim=True)
    context.ledger.accepted |= {number}
    _finish(context.process)


def redeliver(context: Context) -> None:
    """Receive the latest event again, together with the next one, as after a rebalance."""
    latest = max(context.ledger.earlier)
    context.process.receive([latest, latest + 1], may_claim=False)
    context.ledger.accepted |= {latest + 1}


def work(context: Context) -> None:
    """Claim queues, including expired claims, and handle them."""
    context.process.claim()
    _finish(context.process)


def finish(context: Context) -> None:
    """The owner handles its deliveries, and releases its queues."""
    _finish(context.owner)


def fail(context: Context) -> None:
    """The owner dead-letters its next delivery."""
    for queue in context.owner.queues:
        if queue.finished < len(queue.deliveries):
            queue.result = DeliveryResult(status=DeliveryStatus.FAILED, error="error", counted=True)
    context.owner.release()


def succeed_late(context: Context) -> None:
    """The owner's calls, which used no session, succeed after its claims have expired."""
    done = context.owner.succeed(is_late=True)
    context.ledger.late_successes |= set(done)
    context.owner.release()


def succeed_together(context: Context) -> None:
    """The owner's calls, which used no session, end together and share their mark."""
    done = context.owner.succeed(is_late=False)
    context.ledger.shared_successes |= set(done)
    context.owner.release()


def shut_down(context: Context) -> None:
    """The owner records its shutdown, and its calls then finish."""
    context.owner.store.abandon(context.owner.queues)
    _finish(context.owner)


def renew(context: Context) -> None:
    """The owner renews its leases."""
    context.owner.store.renew(context.owner.queues)


def skip(context: Context) -> None:
    main = context.process.app.subscribers.named(MAIN)
    if main.skip([message_id_of(FIRST_EVENT)], by="operator", reason="test"):
        context.ledger.skipped |= {FIRST_EVENT}


def replay(context: Context) -> None:
    context.process.app.subscribers.named(MAIN).replay([message_id_of(FIRST_EVENT)])


def erase(context: Context) -> None:
    history = context.process.app.history
    history.erase(*AGGREGATE, by="operator", reason="test", discard_unfinished=True)
    (effects,) = context.database.read(["overlap_effect"]).values()
    context.ledger.effects_at_erasure = frozenset((row.subscriber, row.number) for row in effects)


def enqueue(context: Context) -> None:
    """Commit a job without a key."""
    _enqueue(context, READ_COMMITTED)


def enqueue_repeatable(context: Context) -> None:
    """Like ``enqueue``, at REPEATABLE READ."""
    _enqueue(context, "REPEATABLE READ")


def enqueue_and_claim(context: Context) -> None:
    enqueue(context)
    claim(context)


def claim(context: Context) -> None:
    """Like ``work``, but the calls last until both operations have ended."""
    context.process.claim()


def follow(context: Context) -> None:
    """Store a job that has the first job's generated key, and claim it on insert if possible."""
    if FIRST_EVENT in context.ledger.accepted:
        context.ledger.same_key = (FIRST_EVENT, FOLLOWER)
    context.process.receive([FOLLOWER], may_claim=True)
    context.ledger.accepted |= {FOLLOWER}


def heartbeat(context: Context) -> None:
    context.process.send_heartbeat()


def commit(
    process: Process, ledger: Ledger, *, may_claim: bool, number: int | None = None
) -> StoredMessage:
    """Run a business transaction with one event, by default the next one."""
    reservation = Reservation(claim_token=secrets.token_hex(16), grace=LEASE) if may_claim else None
    with process.app.engine.connect() as connection:
        if process.setup.is_versioned:
            if may_claim:  # a higher level rules out a claim on insert
                connection.execution_options(isolation_level=READ_COMMITTED)
            connection.execute(sa.select(process.aggregates).with_for_update())
        number = number or ledger.next_number()
        (stored,) = process.app.store.store_in(connection, [process.encode(number)], reservation)
        connection.commit()
    ledger.accepted |= {number}
    if stored.claim is not None:
        process.messages.append(stored.claim)
    return stored


def publish(context: Context) -> None:
    """Commit an event, and send it as the eager publisher does, with a claim on insert."""
    _publish(context, may_claim_on_insert=True)


def publish_unclaimed(context: Context) -> None:
    """Like ``publish``, but claim the row after the commit."""
    _publish(context, may_claim_on_insert=False)


def send(context: Context) -> None:
    """The owner sends the outbox rows that it has claimed."""
    context.owner.send(is_eager=True)


def relay(context: Context) -> None:
    """Claim outbox rows, including expired claims, and send them."""
    context.process.claim_due_rows()
    context.process.send(is_eager=False)


def copy(context: Context) -> None:
    """Let the database copy outbox rows to their deliveries, and relay those that it leaves."""
    if not context.process.copy_due_rows():
        relay(context)


def fire(context: Context) -> None:
    context.process.fire_timers()


def cancel(context: Context) -> None:
    """An operator cancels the due timer."""
    if context.process.app.timers.cancel([message_id_of(FIRST_EVENT)]):
        context.ledger.cancelled |= {FIRST_EVENT}


def postpone(context: Context) -> None:
    """The aggregate replaces its due timer with a later one."""
    context.process.set_timer(POSTPONED_EVENT, dt.timedelta(days=1))
    context.ledger.replaced |= {FIRST_EVENT}


def rebuild(context: Context) -> None:
    """An operator requests a rebuild, which replaces a running load."""
    context.process.request_rebuild()


def load(context: Context) -> None:
    context.process.load()


def rename(context: Context) -> None:
    with contextlib.suppress(SubscriptionError):  # it has noticed a running process
        context.successor.rename()
        context.ledger.is_renamed = True


def _finish(process: Process) -> None:
    process.handle()
    process.release()


def _enqueue(context: Context, isolation_level: str) -> None:
    number = context.ledger.next_number()
    context.process.enqueue([number], isolation_level)
    context.ledger.accepted |= {number}


def _publish(context: Context, *, may_claim_on_insert: bool) -> None:
    process = context.process
    stored = commit(process, context.ledger, may_claim=may_claim_on_insert)
    if stored.claim is None:
        process.claim_row(stored)
    process.send(is_eager=True)


Operation = Callable[[Context], None]

# They share the owner's claims, so a scenario has at most one of them.
OWNER_OPERATIONS = frozenset({finish, fail, succeed_late, succeed_together, shut_down, renew, send})
# Wherever one of them is stopped, the other operation must not wait for its locks.
NEVER_BLOCKING = frozenset({enqueue, enqueue_repeatable})
