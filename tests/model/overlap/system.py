"""The code under test. Only this file uses the library's internal classes."""

import contextlib
import datetime as dt
import functools
from collections.abc import Iterator, Mapping, Sequence

import attrs
import pytest
import sqlalchemy as sa
from sqlalchemy.orm import Session

from pragmatic_ddd import DomainEvent
from pragmatic_ddd.domain.events import default_job_key
from pragmatic_ddd.domain.identifiers import uuid7_text
from pragmatic_ddd.errors import ClaimLostError
from pragmatic_ddd.ports import OutboxMessage
from pragmatic_ddd.ports.consumer import ReceivedEvent
from pragmatic_ddd.ports.deliveries import ClaimedQueue, ClaimRequest
from pragmatic_ddd.ports.outbox_claim import STORED_RECEIPT, OutboxClaim
from pragmatic_ddd.ports.outbox_copy import CopyRequest
from pragmatic_ddd.ports.outbox_message import ClaimedMessage, Delivered, StoredMessage
from pragmatic_ddd.ports.timers import TimerChange, TimerKind
from pragmatic_ddd_app import Application, Job
from pragmatic_ddd_app.moves import ApplicationMoves
from pragmatic_ddd_app.runtime.durable import DurableRuntime
from pragmatic_ddd_sqlalchemy.deliveries import changes, claim_revocation
from pragmatic_ddd_sqlalchemy.deliveries.job_insert import JobInsert
from pragmatic_ddd_sqlalchemy.deliveries.transactions import DeliveryTransactions
from pragmatic_ddd_sqlalchemy.operations.history import erasure
from pragmatic_ddd_sqlalchemy.read_models import loader
from pragmatic_ddd_sqlalchemy.read_models.states import ReadModelState
from tests.model.overlap.interleaving import ActorTime

MAIN = "main"
RENAMED = "renamed"
DEPENDENT = "dependent"
AGGREGATE = ("thing", "a")
TENANT_HEADER = "tenant"
LEASE = dt.timedelta(minutes=30)
FIRST_EVENT = 1
FOLLOWER = 8  # the job that is given the first job's generated key

Effect = tuple[str, int]

_ROLES = ("write", "relay", "consume")
_BATCH_SIZE = 10


class Changed(DomainEvent, name="overlap.changed"):
    pass


class Notify(Job, name="overlap.notify"):
    pass


@attrs.frozen(kw_only=True)
class Setup:
    """How an application is declared.

    Attributes:
        options: The options of the main subscriber.
        has_dependent: Whether a second subscriber depends on it.
        is_read_model: Whether it is a read model.
        is_versioned: Whether the events belong to one versioned aggregate, or are keyless jobs.
        commits_jobs: Whether those jobs are stored by their own transactions, without queues.
        has_session: Whether the handlers declare a session, so that a claim creates the queues.
        claim_limit: The number of deliveries that one claim may take for a subscriber.
    """

    options: Mapping[str, object] = attrs.field(factory=dict, hash=False)
    has_dependent: bool = False
    is_read_model: bool = False
    is_versioned: bool = True
    commits_jobs: bool = False
    has_session: bool = True
    claim_limit: int = _BATCH_SIZE

    @property
    def subscribers(self) -> tuple[str, ...]:
        return (MAIN, DEPENDENT) if self.has_dependent else (MAIN,)


@contextlib.contextmanager
def sleeping_passes_the_turn() -> Iterator[None]:
    """Let the operator's and the loader's waits take no time."""
    with pytest.MonkeyPatch.context() as patch:
        for module in (changes, claim_revocation, erasure, loader):
            patch.setattr(module, "time", ActorTime())
        yield


def message_id_of(number: int) -> str:
    """A UUIDv7 from the future, because a message with an old id takes no shortcut."""
    return f"0fff0000-0001-7000-8000-{number:012}"


def number_of(message_id: str) -> int:
    return int(message_id[-12:])


def _job_id_of(number: int) -> str:
    """Return a new id if possible, because MariaDB locks the neighbours of a reused one."""
    return message_id_of(number) if number == FIRST_EVENT else f"{uuid7_text()[:-12]}{number:012}"


class Process:
    """An application without threads: the operations make their calls.

    It never looks at its deadlines, so it goes on writing after it has lost a claim.

    Attributes:
        queues: Its claims on queues.
        messages: Its claims on outbox rows.
    """

    def __init__(self, engine: sa.Engine, setup: Setup, main_name: str = MAIN) -> None:
        self.queues: list[ClaimedQueue] = []
        self.messages: list[ClaimedMessage] = []
        self.setup = setup
        self._event_class = Notify if setup.commits_jobs else Changed
        self.metadata = sa.MetaData()
        self._effects = sa.Table(
            "overlap_effect",
            self.metadata,
            sa.Column("id", sa.Integer, primary_key=True),
            sa.Column("subscriber", sa.String(20)),
            sa.Column("number", sa.Integer),
        )
        self.aggregates = sa.Table(
            "overlap_aggregate",
            self.metadata,
            sa.Column("id", sa.Integer, primary_key=True, autoincrement=False),
        )
        self.app = Application.service(
            "shop",
            engine,
            metadata=self.metadata,
            events=[self._event_class],
            archive=setup.is_read_model,
            settings={"durable.lease": LEASE},
            tracing=False,
        )
        self._declare_subscribers(main_name)
        subscriptions = self.app._subscriptions
        self._durable = subscriptions.durable
        self._transactions = DeliveryTransactions(engine, self._durable.tables, LEASE)
        self._runtime = DurableRuntime(
            self.app._wiring,
            subscriptions,
            self._durable,
            self._durable.group,
            _ROLES,
            transactions=self._transactions,
        )
        self.store = self._runtime.store
        self._subscribers = self._runtime._handlers.build(subscriptions.declared)
        self._firing = self._durable.firing(_ROLES, self.store)
        self._read_model = subscriptions.read_models().get(main_name)
        self._jobs = JobInsert(
            engine, self.app.store.table, self._durable.tables, self._durable.group
        )

    def register(self) -> None:
        self._runtime.register()
        if self.setup.commits_jobs:
            with self.app.engine.connect() as connection:
                self._jobs.verify(connection)

    def send_heartbeat(self) -> None:
        self.store.heartbeat(list(self.store._declared.values()))

    def close(self) -> None:
        self._transactions.close()
        self.app.store.close()

    def encode(self, number: int, message_id: str | None = None) -> OutboxMessage:
        message_id = message_id or message_id_of(number)
        # A job's name is its aggregate type.
        key_owner = message_id_of(FIRST_EVENT) if number == FOLLOWER else message_id
        job_key = (self._event_class.event_type, default_job_key(key_owner))
        aggregate_type, aggregate_id = AGGREGATE if self.setup.is_versioned else job_key
        event = self._event_class(
            event_id=message_id,
            aggregate_id=aggregate_id,
            occurred_at=dt.datetime(2026, 1, 1, tzinfo=dt.UTC),
        )
        message = self.app.outbox.encoding.encode(event, aggregate_type=aggregate_type)
        return attrs.evolve(
            message,
            aggregate_version=number if self.setup.is_versioned else None,
            headers={**message.headers, TENANT_HEADER: "odd" if number % 2 else "even"},
        )

    def receive(self, numbers: Sequence[int], *, may_claim: bool) -> None:
        """Store events from a broker."""
        events = [ReceivedEvent(message=self.encode(number)) for number in numbers]
        stored = self.store.store_and_claim(events, self._requests() if may_claim else ())
        self.queues += stored.queues

    def enqueue(self, numbers: Sequence[int], isolation_level: str) -> None:
        """Run a business transaction that stores jobs without a key."""
        messages = [self.encode(number, _job_id_of(number)) for number in numbers]
        declared = {Notify.event_type: self.setup.subscribers}
        with self.app.engine.connect() as connection:
            connection.execution_options(isolation_level=isolation_level)
            stored = self._jobs.store(connection, messages, declared)
            assert stored is not None, "the jobs were left to a sender"
            connection.commit()

    def claim_row(self, stored: StoredMessage) -> None:
        """Claim a committed outbox row, as the eager publisher does."""
        claimed = self.app.store.internals.claim_single(stored, lease=LEASE)
        if claimed is None:
            claimed = self.app.store.claim([stored.id], lease=LEASE)
        self.messages += claimed

    def claim_due_rows(self) -> bool:
        """Claim outbox rows as the relay does, and return whether there were any."""
        claimed = self.app.store.claim_pending(batch_size=_BATCH_SIZE, lease=LEASE)
        self.messages += claimed
        return bool(claimed)

    def copy_due_rows(self) -> bool:
        """Let the database copy outbox rows, and return whether no claim has to follow."""
        statement = functools.partial(
            self.store.copy_in,
            request=CopyRequest(limit=_BATCH_SIZE, max_bytes=100_000),
            claims=self._requests(),
            retention=dt.timedelta.max,
        )
        copied = self.app.store.internals.copy_due(statement)
        self.queues += copied.queues
        return not copied.needs_claim

    def send(self, *, is_eager: bool) -> None:
        """Store the claimed outbox rows for the subscribers, and mark them as sent.

        Only the eager publisher lets the delivery store mark them.
        """
        claims = [OutboxClaim(claimed) for claimed in self.messages]
        self.messages = []
        if not claims:
            return
        events = [
            ReceivedEvent(message=claim.claimed.message, outbox_claim=claim if is_eager else None)
            for claim in claims
        ]
        self.queues += self.store.store_and_claim(events, self._requests()).queues
        if not all(claim.is_marked for claim in claims):
            sent = [Delivered(claimed=claim.claimed, receipt=STORED_RECEIPT) for claim in claims]
            self.app.store.mark_sent(sent)

    def claim(self) -> bool:
        """Claim queues, and return whether there was any work."""
        claims = self.store.claim(self._requests())
        for claim in claims:
            self.queues += claim.queues
        return any(claim.queues or claim.next_in == dt.timedelta() for claim in claims)

    def handle(self, limit: int | None = None) -> None:
        """Handle up to ``limit`` deliveries of each claimed queue, each in its own transaction."""
        for queue in self.queues:
            subscriber = MAIN if queue.subscriber == RENAMED else queue.subscriber
            with contextlib.suppress(ClaimLostError):
                for delivery in queue.deliveries[queue.finished :][:limit]:
                    effect = {
                        "subscriber": subscriber,
                        "number": number_of(delivery.message.message_id),
                    }
                    with self.app.engine.begin() as connection:
                        self.store.complete_in(connection, [delivery])
                        connection.execute(self._effects.insert(), effect)
                    queue.finished += 1

    def succeed(self, *, is_late: bool) -> list[Effect]:
        """Record the success of each claim's next call, which used no session, in one commit.

        Returns:
            The subscribers and events that the store reports as DONE.
        """
        deliveries = [queue.deliveries[queue.finished] for queue in self.queues]
        complete = self.store.complete_late if is_late else self.store.complete_each
        done = complete(deliveries)
        for queue in self.queues:
            queue.finished += queue.deliveries[queue.finished] in done
        subscribers = {queue.key: queue.subscriber for queue in self.queues}
        return [
            (subscribers[delivery.queue_key], number_of(delivery.message.message_id))
            for delivery in done
        ]

    def release(self) -> None:
        """Release the claimed queues, except those that another transaction has locked."""
        if self.queues:
            self.queues = list(self.store.release(self.queues))

    def set_timer(self, number: int, delay: dt.timedelta) -> None:
        message = attrs.evolve(self.encode(number), aggregate_version=None)
        change = TimerChange(owner=AGGREGATE, name="reminder", message=message, due=delay)
        with self.app.engine.begin() as connection:
            self._durable.timers.apply(connection, [change])

    def fire_timers(self) -> bool:
        """Return whether any timer has fired."""
        result = self._transactions.write(
            functools.partial(self._firing.fire, kind=TimerKind.EVENT)
        )
        assert not result.failed, f"timers have failed: {result.failed}"
        return bool(result.fired)

    def request_rebuild(self) -> None:
        request = ReadModelState(self._read_model).request_load
        self._transactions.write(functools.partial(request, is_rebuild=True, is_partial=False))

    def load(self) -> bool:
        """Make one attempt to load the read model, and return whether a load was due."""
        attempt = loader.Loader(
            model=self._read_model,
            transactions=self._transactions,
            long_transactions=self._transactions,
            lease=LEASE,
            stop=ActorTime(),
        )
        try:
            return attempt.run()
        except ClaimLostError:
            attempt.release(dt.timedelta())
            return True

    def rename(self) -> None:
        ApplicationMoves(self.app).rename(MAIN, RENAMED).run()

    def _requests(self) -> list[ClaimRequest]:
        limit = self.setup.claim_limit
        return [subscriber.request(limit, self.queues) for subscriber in self._subscribers]

    def _declare_subscribers(self, main_name: str) -> None:
        event_class = self._event_class

        def with_session(event: event_class, session: Session) -> None:
            raise AssertionError("Process.handle writes the effects")

        def without_session(event: event_class) -> None:
            raise AssertionError("Process.handle writes the effects")

        handler = with_session if self.setup.has_session else without_session
        if self.setup.is_read_model:
            self.app.read_model(main_name, tables=[self._effects])(handler)
        else:
            self.app.subscriber(main_name, **self.setup.options)(handler)
        if self.setup.has_dependent:
            self.app.subscriber(DEPENDENT, depends_on=[main_name])(handler)
