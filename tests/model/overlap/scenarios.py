"""The starting states, and the operations that overlap in each."""

import datetime as dt
import itertools
from collections.abc import Iterator, Sequence

import attrs

from tests.model.overlap import operations as op
from tests.model.overlap.operations import OWNER_OPERATIONS, Context, Operation
from tests.model.overlap.system import FIRST_EVENT, FOLLOWER, LEASE, TENANT_HEADER, Setup
from tests.support.databases import READ_COMMITTED

_COMMITTED = Setup(is_versioned=False, commits_jobs=True, has_session=False)
SETUPS = {
    "plain": Setup(),
    "dependent": Setup(has_dependent=True),
    "latest_only": Setup(options={"latest_only": True}),
    "jobs": Setup(is_versioned=False),
    "unordered": Setup(options={"ordered": False}),
    # A claim takes only one delivery, so that others stay in the line.
    "fair": Setup(options={"fair_by": TENANT_HEADER}, claim_limit=1),
    "fair_jobs": Setup(options={"fair_by": TENANT_HEADER}, claim_limit=1, is_versioned=False),
    "read_model": Setup(is_read_model=True),
    "unqueued": _COMMITTED,
    "unqueued_session": attrs.evolve(_COMMITTED, has_session=True),
    "unqueued_dependent": attrs.evolve(_COMMITTED, has_dependent=True),
    "unqueued_fair": attrs.evolve(_COMMITTED, options={"fair_by": TENANT_HEADER}, claim_limit=1),
}


def idle(_context: Context) -> None:
    """Nothing is stored."""


def pending(context: Context) -> None:
    """Two events wait in each queue."""
    _receive(context, count=2)


def claimed(context: Context) -> None:
    """The owner has claimed from two events. With ``latest_only``, the second arrives later."""
    is_superseding = "latest_only" in context.owner.setup.options
    _receive(context, count=1 if is_superseding else 2)
    context.owner.claim()
    if is_superseding:
        _receive(context, count=1)


def first_done(context: Context) -> None:
    claimed(context)
    context.owner.handle(limit=1)


def all_done(context: Context) -> None:
    """The release of the owner's queue would delete it."""
    _receive(context, count=1)
    context.owner.claim()
    context.owner.handle()


def expired(context: Context) -> None:
    claimed(context)
    context.database.age("durable_queue", "due_at", 2 * LEASE)
    context.database.age("durable_delivery", "claim_at", 2 * LEASE)


def taken_over(context: Context) -> None:
    """Another process has recovered the owner's expired claims, and has not started them."""
    expired(context)
    context.process.claim()
    context.process.release()


def dead(context: Context) -> None:
    """The first event is a dead letter. With ``latest_only``, it is the only event."""
    _receive(context, count=1 if "latest_only" in context.owner.setup.options else 2)
    context.owner.claim()
    op.fail(context)


def behind_follower(context: Context) -> None:
    """The owner has claimed a job with the first job's key, before that job was committed."""
    op.follow(context)
    context.owner.claim()
    op.enqueue(context)
    context.ledger.same_key = (FOLLOWER, FIRST_EVENT)


def follower_unsent(context: Context) -> None:
    """A job with the first job's key waits in the outbox."""
    op.enqueue(context)
    op.commit(context.owner, context.ledger, may_claim=False, number=FOLLOWER)
    context.ledger.same_key = (FIRST_EVENT, FOLLOWER)


def claimed_and_follower_unsent(context: Context) -> None:
    follower_unsent(context)
    context.owner.claim()


def unsent(context: Context) -> None:
    """One event waits in the outbox."""
    op.commit(context.owner, context.ledger, may_claim=False)


def sending(context: Context) -> None:
    """The owner has claimed one outbox row."""
    unsent(context)
    context.owner.claim_due_rows()


def send_expired(context: Context) -> None:
    """The owner's claim on an outbox row has expired, and another event waits behind it."""
    sending(context)
    unsent(context)
    context.database.age("outbox_message", "due_at", 2 * LEASE)


def sent(context: Context) -> None:
    """The owner has sent one event, and has claimed its queue on insert."""
    sending(context)
    op.send(context)


def sent_and_unsent(context: Context) -> None:
    """The owner holds a queue whose next event waits in the outbox."""
    sent(context)
    unsent(context)


def timer_due(context: Context) -> None:
    number = context.ledger.next_number()
    context.owner.set_timer(number, dt.timedelta())
    context.ledger.accepted |= {number}


def rebuilding(context: Context) -> None:
    """A rebuild is requested while the owner holds the second of two events."""
    sent(context)
    op.finish(context)
    sent(context)
    op.rebuild(context)


def rebuilding_expired(context: Context) -> None:
    rebuilding(context)
    context.database.age("durable_queue", "due_at", 2 * LEASE)


def rebuilding_idle(context: Context) -> None:
    """A rebuild is requested after all events were handled, so no queue exists to be locked."""
    sent(context)
    op.finish(context)
    op.rebuild(context)


def rebuilding_unsent(context: Context) -> None:
    rebuilding_idle(context)
    unsent(context)


def stopped(context: Context) -> None:
    """All heartbeats and leases have expired, but the owner is only suspended."""
    expired(context)
    context.database.age("durable_subscription", "served_at", 2 * LEASE)


def _receive(context: Context, *, count: int) -> None:
    numbers = [context.ledger.next_number() for _ in range(count)]
    if context.owner.setup.commits_jobs:
        context.owner.enqueue(numbers, READ_COMMITTED)
    else:
        context.owner.receive(numbers, may_claim=False)
    context.ledger.accepted |= set(numbers)


@attrs.frozen
class Group:
    """Operations that overlap in pairs, in one state of each of some setups.

    Attributes:
        focus: If given, a pair needs one of these, because other groups cover the rest.
    """

    setups: Sequence[str]
    state: Operation
    operations: Sequence[Operation]
    focus: Sequence[Operation] = ()


_QUEUES = ("plain", "dependent", "latest_only")
_FAIR = ("fair", "fair_jobs")
_SHARING = ("plain", "jobs")
_OUTBOX = ("plain", "jobs")
_OF_ANYONE = (op.store, op.redeliver, op.work, op.skip)
_OF_FAIR_LINES = (op.store, op.work, op.skip)
_OF_OWNER = (op.finish, op.fail)
_OF_LATE_SUCCESS = (op.succeed_late, op.redeliver, op.work, op.skip)
_OF_SHARED_MARKS = (op.succeed_together, *_OF_ANYONE)
_SENDERS = (op.publish, op.publish_unclaimed, op.relay, op.copy)
_OF_READ_MODELS = (op.load, op.rebuild, op.publish, op.work, op.finish, op.erase)
_UNQUEUED = ("unqueued", "unqueued_session", "unqueued_dependent")
_WRITERS = (op.enqueue, op.enqueue_repeatable)
_OF_JOBS = (op.work, op.follow, op.skip)
_OF_JOB_OWNER = (*_OF_OWNER, op.succeed_together, op.renew, op.shut_down)
_OF_FOLLOWERS = (op.relay, op.copy)

GROUPS = (
    Group(_QUEUES, pending, _OF_ANYONE),
    Group(_QUEUES, claimed, (*_OF_ANYONE, *_OF_OWNER), focus=(*_OF_OWNER, op.skip)),
    Group(_QUEUES, first_done, (*_OF_ANYONE, *_OF_OWNER), focus=_OF_OWNER),
    Group(_QUEUES, all_done, (*_OF_ANYONE, op.finish), focus=(op.finish,)),
    Group(_QUEUES, expired, (*_OF_ANYONE, *_OF_OWNER)),
    Group(_QUEUES, dead, (*_OF_ANYONE, op.replay)),
    Group(["plain"], claimed, (*_OF_ANYONE, op.renew), focus=(op.renew,)),
    Group(["plain"], expired, (*_OF_ANYONE, op.renew), focus=(op.renew,)),
    Group(["plain"], expired, (op.work, op.skip, op.shut_down), focus=(op.shut_down,)),
    Group(["jobs"], expired, _OF_LATE_SUCCESS, focus=(op.succeed_late,)),
    Group(["unordered"], taken_over, (*_OF_LATE_SUCCESS, op.erase), focus=(op.succeed_late,)),
    Group(_SHARING, claimed, _OF_SHARED_MARKS, focus=(op.succeed_together,)),
    Group(_SHARING, expired, _OF_SHARED_MARKS, focus=(op.succeed_together,)),
    Group(_FAIR, pending, _OF_FAIR_LINES, focus=(op.work,)),
    Group(_FAIR, claimed, (*_OF_FAIR_LINES, *_OF_OWNER), focus=(op.work,)),
    Group(_FAIR, expired, (*_OF_FAIR_LINES, *_OF_OWNER), focus=(op.work,)),
    # An erasure is long, and skips deliveries as ``skip`` does, so one setup is enough.
    Group(["dependent"], pending, (op.erase, op.redeliver, op.work), focus=(op.erase,)),
    Group(["dependent"], claimed, (op.erase, *_OF_OWNER), focus=_OF_OWNER),
    Group(["dependent"], expired, (op.erase, op.work, *_OF_OWNER), focus=(op.erase,)),
    Group(["dependent"], dead, (op.erase, op.replay, op.skip), focus=(op.erase,)),
    Group(_OUTBOX, unsent, _SENDERS),
    Group(_OUTBOX, sending, (*_SENDERS, op.send)),
    Group(_OUTBOX, send_expired, (*_SENDERS, op.send)),
    Group(_OUTBOX, sent, (*_SENDERS, op.work, op.finish, op.fail), focus=_SENDERS),
    Group(["dependent"], sent, (op.publish, op.work, op.finish), focus=_SENDERS),
    Group(_QUEUES, sent_and_unsent, (op.copy, op.work, op.skip, *_OF_OWNER), focus=(op.copy,)),
    Group(["plain"], sent_and_unsent, (op.copy, op.erase), focus=(op.copy,)),
    Group(["read_model"], rebuilding_unsent, (op.copy, op.load), focus=(op.copy,)),
    # Not with an expired claim: an erasure relies on a sender to respect its deadline.
    Group(["plain"], unsent, (*_SENDERS, op.erase), focus=(op.erase,)),
    Group(["plain"], sending, (op.send, op.erase), focus=(op.send,)),
    Group(["plain"], timer_due, (op.fire, op.cancel, op.postpone, op.erase)),
    Group(["read_model"], rebuilding, (op.load, op.publish, op.finish), focus=(op.load,)),
    Group(["read_model"], rebuilding_expired, _OF_READ_MODELS, focus=(op.load,)),
    Group(["read_model"], rebuilding_idle, (op.load, op.publish, op.erase), focus=(op.load,)),
    Group(["read_model"], sent, _OF_READ_MODELS, focus=(op.rebuild,)),
    # The service must be stopped for a rename, so nothing stores events or makes new claims.
    Group(["dependent"], stopped, (op.rename, *_OF_OWNER, op.renew), focus=(op.rename,)),
    Group(["unqueued"], stopped, (op.rename, *_OF_OWNER, op.renew), focus=(op.rename,)),
    Group(_UNQUEUED[:2], idle, (op.enqueue_and_claim, op.follow), focus=(op.enqueue_and_claim,)),
    Group(_UNQUEUED[:2], pending, (*_WRITERS, *_OF_JOBS, op.publish, op.heartbeat), focus=_WRITERS),
    Group(_UNQUEUED[:2], claimed, (*_WRITERS, *_OF_JOB_OWNER), focus=_WRITERS),
    Group((*_UNQUEUED, "unqueued_fair"), pending, (*_OF_JOBS, op.claim)),
    Group(["unqueued"], claimed, (*_OF_JOBS, *_OF_JOB_OWNER), focus=(*_OF_JOB_OWNER, op.skip)),
    Group(["unqueued_dependent"], claimed, (*_OF_JOBS, *_OF_OWNER), focus=_OF_OWNER),
    Group(["unqueued"], all_done, (*_OF_JOBS, op.finish, op.renew), focus=(op.finish, op.renew)),
    Group(["unqueued"], expired, (*_OF_JOBS, *_OF_JOB_OWNER, op.succeed_late)),
    Group(_UNQUEUED[:2], behind_follower, (op.claim, op.skip, *_OF_OWNER)),
    Group(_UNQUEUED[:2], follower_unsent, (*_OF_FOLLOWERS, op.claim), focus=_OF_FOLLOWERS),
    Group(
        ["unqueued"],
        claimed_and_follower_unsent,
        (*_OF_FOLLOWERS, *_OF_JOB_OWNER),
        focus=_OF_FOLLOWERS,
    ),
)


@attrs.frozen
class Scenario:
    """A starting state and two operations, of which the first is stopped."""

    database: str
    setup: str
    state: Operation
    first: Operation
    second: Operation

    @property
    def words(self) -> tuple[str, ...]:
        functions = (self.state, self.first, self.second)
        return self.database, self.setup, *(function.__name__ for function in functions)

    def __str__(self) -> str:
        return "/".join(self.words)


def all_scenarios(database: str) -> Iterator[Scenario]:
    for group in GROUPS:
        for setup in group.setups:
            for pair in itertools.product(group.operations, repeat=2):
                is_wanted = not group.focus or not set(pair).isdisjoint(group.focus)
                if op.copy in pair and database != "postgresql":
                    continue
                if is_wanted and not OWNER_OPERATIONS.issuperset(pair):
                    yield Scenario(database, setup, group.state, *pair)
