"""The composition root: one object that wires the outbox, a broker and the subscribers."""

import asyncio
import contextlib
import datetime as dt
import functools
import logging
import signal
import threading
from collections.abc import (
    AsyncIterator,
    Callable,
    Collection,
    Coroutine,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
)
from typing import TYPE_CHECKING, Any, Generic, Protocol, Self, TypeVar, cast, overload

import attrs
import punq
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession, async_sessionmaker
from sqlalchemy.orm import Session, sessionmaker
from sqlalchemy.util import greenlet_spawn

from pragmatic_ddd.application.arguments import check_port, check_type, safe_repr
from pragmatic_ddd.application.diagnosis import Finding
from pragmatic_ddd.application.events.wire_format import DEFAULT_SOURCE
from pragmatic_ddd.application.health import HealthReport
from pragmatic_ddd.application.metrics import NoMetrics
from pragmatic_ddd.application.outbox import (
    ConfirmationLoop,
    EagerOutboxPublisher,
    OutboxRelay,
    OutboxRelayConfig,
)
from pragmatic_ddd.application.outbox.delivery.timeouts import with_limits
from pragmatic_ddd.application.outbox.encoding import LARGEST_PAYLOAD_BYTES, HeaderSource
from pragmatic_ddd.application.process import call_at_exit, reset_in_child
from pragmatic_ddd.application.signals import STOP_SIGNALS, ChildSignalReset
from pragmatic_ddd.application.topic_setup import SetupResult, TopicOptions
from pragmatic_ddd.domain import AggregateRoot, DomainEvent
from pragmatic_ddd.errors import ConfigurationError, SubscriptionError
from pragmatic_ddd.ports import (
    Delivery,
    IConfigurationSource,
    IEventManager,
    IEventMetrics,
    IEventSerializer,
    IOutboxStore,
    ITopicResolver,
    OutboxMode,
    PublishPath,
)
from pragmatic_ddd.ports.inbox import IGapPolicy
from pragmatic_ddd_app.arguments import (
    async_engine_of,
    check_metadata,
    check_store,
    checked_events,
    serializer_for,
    settings_source,
    sync_engine_of,
)
from pragmatic_ddd_app.async_unit_of_work import AsyncUnitOfWork
from pragmatic_ddd_app.brokers import Broker, broker_at
from pragmatic_ddd_app.cdc import (
    broker_problem,
    check_can_confirm,
    chosen_mode,
    connector_for,
    database_problem,
    is_in_use,
    largest_record_bytes,
    with_mode,
)
from pragmatic_ddd_app.checks import ApplicationChecks
from pragmatic_ddd_app.dead_letters import ConsumerDeadLetters
from pragmatic_ddd_app.encoding import ApplicationEncoding
from pragmatic_ddd_app.health import HealthResponse, health_of, health_server, respond
from pragmatic_ddd_app.inbox_groups import InboxGroupMonitor, inbox_uses
from pragmatic_ddd_app.retention import InboxConfig, InboxPurge, archive_for
from pragmatic_ddd_app.runtime import ALL_ROLES, CommitNotifier, Runtime, checked_roles
from pragmatic_ddd_app.subscribers import (
    Condition,
    HandlerContext,
    InboxChoice,
    Subscription,
    event_types_of,
    subscribed_names,
    takes_unit_of_work,
)
from pragmatic_ddd_app.topics import TopicUse
from pragmatic_ddd_app.tracing import tracing_for
from pragmatic_ddd_local import (
    InMemoryEventManager,
    LocalEventManagerConfig,
    ThreadPoolEventManager,
)
from pragmatic_ddd_punq import register_core_services
from pragmatic_ddd_relay import RelayApplication
from pragmatic_ddd_sqlalchemy import (
    EventPlaces,
    SqlAlchemyInbox,
    SqlAlchemyOutbox,
    SqlAlchemyOutboxStore,
    SqlAlchemyUnitOfWork,
    event_places_table,
    inbox_table,
    make_sqlite_safe,
    outbox_table,
    watermark_table,
)
from pragmatic_ddd_sqlalchemy.connections.application_loop import application_loop_of
from pragmatic_ddd_sqlalchemy.connections.event_loops import (
    LoopThread,
    close_connections,
    running_loop,
    uninterrupted,
)
from pragmatic_ddd_sqlalchemy.errors import DDL
from pragmatic_ddd_sqlalchemy.operations import OutboxOperations
from pragmatic_ddd_sqlalchemy.operations.checks import LONG_TRANSACTION, CheckResult, DatabaseChecks

if TYPE_CHECKING:
    from pragmatic_ddd_cdc import CdcConnector

_logger = logging.getLogger(__name__)

EngineT = TypeVar("EngineT", sa.Engine, AsyncEngine)
HandlerT = TypeVar("HandlerT", bound=Callable[..., object])
Roles = str | Iterable[str]

_IDLE_TIMEOUT = dt.timedelta(seconds=10)


class ITestRuntime(Protocol):
    """Replaces the threads and the broker connection during a test."""

    is_running: bool

    @property
    def holds_connection(self) -> bool:
        """Whether the test's transaction is open, so that the engine must not be disposed of."""

    def start(self, loop: asyncio.AbstractEventLoop | None) -> None: ...

    def shutdown(self) -> None: ...

    def wait_until_idle(self, timeout: dt.timedelta) -> bool: ...


@attrs.frozen
class Wiring:
    """The parts of an application that a test runtime delivers events with."""

    subscriptions: Sequence[Subscription]
    context: HandlerContext
    serializer: IEventSerializer
    metrics: IEventMetrics


class Application(Generic[EngineT]):
    """Wires the outbox, a broker and the subscribers for one database.

    Creating it connects to nothing and starts no thread, so it can be created at import time. From
    then on, every session on the engine stores the events of its aggregates. ``with app`` or
    ``async with app`` publishes and consumes them.

    Args:
        engine: An ``Engine`` or an ``AsyncEngine``. A SQLite engine gets ``make_sqlite_safe``.
        metadata: Receives the outbox and inbox tables, for ``create_all`` or a migration.
        events: The classes of all events that the service raises or subscribes to.
        broker: A URL that starts with ``kafka://``, ``amqp://``, ``amqps://``, ``redis://``,
            ``rediss://``, ``rocketmq://`` or ``rocketmq+grpc://``. With ``None``, the subscribers
            run in process.
        topic: The broker's default topic, or an ``ITopicResolver``.
        group: The broker's consumer group, one per service. Required for subscribers.
        source: The CloudEvents ``source`` of its messages on the broker, such as ``/shop``.
        roles: What this process does once started, as a collection or a comma-separated string:
            ``write`` publishes its own events right after their commit, ``relay`` publishes any
            that are due, and ``consume`` runs the subscribers. Events are stored in every role.
        mode: Overrides the setting ``outbox.mode``. With ``cdc`` or ``switching``, a connector on
            Kafka Connect publishes the events, and the ``relay`` role confirms and purges them.
        settings: A mapping that overrides the environment, or a source that replaces it.
        serializer: Replaces the orjson serializer, for example to add upcasters.
        event_manager: Replaces the broker: an event manager, or a function that takes the
            serializer and creates one for each start. An instance can be started only once.
        store: Replaces the outbox store, for example to use another table.
        archive: Whether to move purged outbox rows to the table ``outbox_archive``, which this adds
            to ``metadata``.
        metrics: Receives the publishing and consuming metrics.
        headers: Returns extra headers for each stored event, such as a correlation id.
        detect_gaps: The aggregate classes whose events name their predecessor, so that a watermark
            inbox detects a missing one. This adds the event places table to ``metadata``.
        largest_payload_bytes: Larger events are rejected before the commit, as are those above the
            broker's limit.
        strict: See ``SqlAlchemyOutbox``.
        tracing: Whether to trace events with OpenTelemetry, if its API is installed and a tracer
            provider is configured.

    Attributes:
        engine: The engine.
        store: The outbox store, for the backlog and dead letters. Its methods block.
        operations: Status, search, replay, skip and resend for that store. Its methods block.
        outbox: The outbox, for ``recorder`` and to ``attach`` the sessions of another engine.

    Raises:
        ConfigurationError: An argument or a setting is invalid, or the broker's client is missing.
        EventTypeError: An event class cannot be serialized.
        TypeError: An argument has the wrong type.
    """

    def __init__(
        self,
        engine: EngineT,
        *,
        metadata: sa.MetaData,
        events: Iterable[type[DomainEvent]],
        broker: str | None = None,
        topic: str | ITopicResolver | None = None,
        group: str | None = None,
        source: str = DEFAULT_SOURCE,
        roles: Roles = ALL_ROLES,
        mode: OutboxMode | str | None = None,
        settings: Mapping[str, object] | IConfigurationSource | None = None,
        serializer: IEventSerializer | None = None,
        event_manager: IEventManager | Callable[[IEventSerializer], IEventManager] | None = None,
        store: SqlAlchemyOutboxStore | None = None,
        archive: bool = False,
        metrics: IEventMetrics | None = None,
        headers: HeaderSource = dict,
        detect_gaps: Sequence[type[AggregateRoot]] = (),
        largest_payload_bytes: int = LARGEST_PAYLOAD_BYTES,
        strict: bool = False,
        tracing: bool = True,
    ) -> None:
        sync_engine = sync_engine_of(engine)
        check_metadata(metadata)
        check_type("detect_gaps", detect_gaps, Sequence)
        self.engine: EngineT = engine
        self._events = checked_events(events)
        self._settings = settings_source(settings)
        self._serializer = serializer_for(serializer, self._events)
        self._metrics = NoMetrics() if metrics is None else metrics
        self._event_manager = event_manager
        self._source = source
        self._tracing = tracing_for(is_enabled=tracing)
        self._misses_broker = broker is None and event_manager is None and bool(topic or group)
        self._broker: Broker | None = None
        if broker is not None:
            if event_manager is not None:
                raise ConfigurationError(["pass either broker or event_manager, not both"])
            self._broker = broker_at(
                broker, topic=topic, group=group, events=self._events, settings=self._settings
            )
        make_sqlite_safe(sync_engine)
        archive_table = archive_for(metadata, is_wanted=archive, has_store=store is not None)
        mode = chosen_mode(mode, self._settings, store)
        self._subscriptions: list[Subscription] = []
        manager = self._new_event_manager()
        if store is None:
            store = self._new_store(outbox_table(metadata), archive_table, mode, manager)
        check_store(store, sync_engine)
        self.store, self.operations = store, OutboxOperations(store)
        self._settings = with_mode(self._settings, store.mode)
        self._container(manager)  # checks the settings
        self._has_broker = not isinstance(manager, InMemoryEventManager | ThreadPoolEventManager)
        self._roles = checked_roles(roles, has_broker=self._has_broker)
        self._notifier = CommitNotifier(expects_start=bool(self._roles))
        self.outbox = SqlAlchemyOutbox(
            store=store,
            encoding=self._encoding(headers, largest_payload_bytes, manager),
            eager=self._notifier if self._sends and not store.has_single_connection else None,
            places=EventPlaces(detect_gaps, event_places_table(metadata)) if detect_gaps else None,
            strict=strict,
        )
        sessions = sessionmaker(sync_engine, expire_on_commit=False)
        self._sessions: Callable[[], Any] = sessions
        async_engine = async_engine_of(engine)
        if async_engine is not None:
            self._sessions = async_sessionmaker(async_engine, expire_on_commit=False)
        for target in (sessions, self._sessions, engine):
            self.outbox.attach(target)
        self._loop: asyncio.AbstractEventLoop | None = None
        self._own_loop = LoopThread("subscribers-loop")
        inbox = InboxConfig.bind(self._settings)
        self._context = HandlerContext(
            sessions=sessions,
            async_engine=async_engine,
            loop=lambda: self._loop or self._own_loop.loop,
            inbox_table=inbox_table(metadata),
            watermark_table=watermark_table(metadata),
            namespace=inbox.namespace,
            existing_rows=inbox.existing_rows,
        )
        self._inbox_retention = inbox.retention
        self._inbox_purge: InboxPurge | None = None
        self._subscribed_manager: IEventManager | None = None
        self._open_starts = 0
        self._runtime: Runtime | ITestRuntime | None = None
        self._test_runtime: ITestRuntime | None = None
        self._renew_lock()
        reset_in_child(self._renew_lock)

    def subscriber(
        self,
        name: str,
        *,
        event_type: object = None,
        inbox: InboxChoice = False,
        on_gap: IGapPolicy | None = None,
        condition: Condition | None = None,
        depends_on: Sequence[str] = (),
        delivery: Delivery = Delivery.IMMEDIATE,
    ) -> Callable[[HandlerT], HandlerT]:
        """Return a decorator that subscribes a function, and returns it unchanged.

        A plain ``def`` runs in a thread, and an ``async def`` on the application's event loop.

        Args:
            name: The subscriber's name, unique for each event. An inbox stores it, so keep it
                stable.
            event_type: An event class, a base class or a union. Defaults to the annotation of the
                handler's first parameter.
            inbox: ``True`` handles each event once, ``"watermark"`` also drops late events, and an
                ``IInbox`` replaces both. The handler then takes a second parameter, which it must
                not commit: the inbox's session, or a unit of work if it is annotated as one.
            on_gap: What a watermark inbox does when earlier events are missing; by default, wait.
            condition: Returns whether to handle an event. It may be an ``async def``.
            depends_on: The names of subscribers that must have handled the event first.
            delivery: Whether the handler is called immediately or after the configured delay.

        Raises:
            SubscriptionError: The handler does not fit the arguments, its event is not in
                ``events``, the name is taken, or the application is running.
        """
        if not isinstance(name, str):
            raise SubscriptionError(
                f'expected a name, as in @app.subscriber("packing"), got {safe_repr(name)}'
            )

        def subscribe(handler: HandlerT) -> HandlerT:
            if self.is_running:
                raise SubscriptionError(
                    f"subscriber {name!r}: declare subscribers before the application starts"
                )
            subscription = Subscription(
                name=name,
                handler=handler,
                event_types=event_types_of(name, handler, event_type, self._events),
                takes_unit_of_work=takes_unit_of_work(handler),
                inbox=inbox,
                on_gap=on_gap,
                condition=condition,
                depends_on=depends_on,
                delivery=delivery,
            )
            subscription.check(is_engine_async=isinstance(self.engine, AsyncEngine))
            trial = InMemoryEventManager(self._serializer)  # finds duplicates and cycles
            self._subscribe(trial, self._context)
            subscription.register(trial, self._context)
            self._subscriptions.append(subscription)
            return handler

        return subscribe

    @overload
    def session(self: "Application[sa.Engine]") -> Session: ...
    @overload
    def session(self: "Application[AsyncEngine]") -> AsyncSession: ...
    def session(self) -> Session | AsyncSession:
        """Return a new session, whose objects stay readable after its commit."""
        return cast("Session | AsyncSession", self._sessions())

    @overload
    def unit_of_work(self: "Application[sa.Engine]") -> SqlAlchemyUnitOfWork: ...
    @overload
    def unit_of_work(self: "Application[AsyncEngine]") -> AsyncUnitOfWork: ...
    def unit_of_work(self) -> SqlAlchemyUnitOfWork | AsyncUnitOfWork:
        """Return a new unit of work, for ``with``, or for ``async with`` on an ``AsyncEngine``."""
        session = self._sessions()
        if isinstance(session, AsyncSession):
            return AsyncUnitOfWork(session)
        return SqlAlchemyUnitOfWork(session)

    @property
    def tables(self) -> list[sa.Table]:
        """The library's tables: the outbox, and the others in ``metadata``."""
        defined: Iterable[sa.Table] = self._context.inbox_table.metadata.tables.values()
        return list(dict.fromkeys([self.store.table, *(one for one in defined if DDL in one.info)]))

    @property
    def inbox_namespace(self) -> str | None:
        """The setting ``inbox.namespace``."""
        return self._context.namespace

    @property
    def dead_letters(self) -> ConsumerDeadLetters | None:
        """The dead letters of this application's consumer group; ``None`` without broker or group.

        The application need not be running.
        """
        manager: Any = self._new_event_manager()
        if not hasattr(manager, "dead_letter_queue") or manager.config.consumer_group is None:
            return None
        return ConsumerDeadLetters(manager.dead_letter_queue())

    @functools.cached_property
    def cdc(self) -> "CdcConnector":
        """The connector for change data capture, in any mode. The application need not be running.

        Raises:
            ConfigurationError: The broker is not Kafka, the database is SQLite, or a ``cdc.*``
                setting is invalid.
        """
        manager = self._new_event_manager()
        return connector_for(self.store, self._settings, manager, self._events, self._metrics)

    @property
    def is_running(self) -> bool:
        """Whether the application is running in this process."""
        return self._runtime is not None and self._runtime.is_running

    def diagnose(self) -> list[Finding]:
        """Return the problems that ``pragmatic-ddd doctor`` finds; see ``run_checks``."""
        return [finding for result in self.run_checks() for finding in result.findings]

    def run_checks(
        self,
        *,
        roles: Roles | None = None,
        skip: Collection[str] = (),
        long_transaction: dt.timedelta = LONG_TRANSACTION,
        on_progress: Callable[[int, int], object] | None = None,
    ) -> list[CheckResult]:
        """Check the database, the broker, the settings and unsent events, without changing them.

        It blocks, with an async engine too. The application need not be running.

        Args:
            roles: The roles whose tables and grants to check, instead of the application's.
            skip: The names of checks to leave out. ``broker`` implies ``topics``.
            long_transaction: The age at which an open transaction is reported.
            on_progress: Called with the number of events decoded so far, and the total.

        Raises:
            OutboxStoreError: The database is unreachable.
            ValueError: ``skip`` has an unknown name.
        """
        taken: frozenset[str] = self._roles
        if roles is not None:
            taken = checked_roles(roles, has_broker=True)
        tables: list[sa.Table] = self._tables_for(taken)
        tables += [one for one in self.tables if one.info[DDL] == "id_segment_ddl"]
        database = DatabaseChecks(
            self.store,
            tables=tables,
            roles=taken,
            config=OutboxRelayConfig.bind(self._settings),
            long_transaction=long_transaction,
            writer=sync_engine_of(self.engine),
        )
        manager = self._new_event_manager()
        return ApplicationChecks(
            database=database,
            metadata=self._context.inbox_table.metadata,
            events=self._events,
            subscriptions=self._subscriptions,
            inboxes=inbox_uses(self._subscriptions, self._context, manager),
            settings=self._settings,
            encoding=self.outbox.encoding,
            broker=self._broker,
            manager=manager,
            dead_letters=self.dead_letters,
            connector=lambda: self.cdc,
            on_progress=on_progress,
        ).run(skip)

    def create_topics(
        self,
        *,
        queues: int | None = None,
        replication: int | None = None,
        broker_names: Iterable[str] = (),
        dry_run: bool = False,
    ) -> list[SetupResult]:
        """Create the missing topics and consumer group, as ``pragmatic-ddd topics create`` does.

        It blocks, and never changes what exists. ``TopicOptions`` describes the arguments.

        Returns:
            A result for each topic and group; check them for the status ``FAILED``. The list is
            empty unless the broker is RocketMQ or Kafka. With change data capture, it includes the
            connector's own topics.

        Raises:
            ConfigurationError: An argument does not fit the broker.
            InfrastructureError: The broker is unreachable, or rejects the account.
        """
        options = TopicOptions(
            queues=queues, replication=replication, broker_names=broker_names, dry_run=dry_run
        )
        use = TopicUse(
            events=self._events,
            subscriptions=self._subscriptions,
            broker=self._broker,
            manager=self._new_event_manager(),
            serializer=self.outbox.encoding.serializer,
        )
        create = getattr(use.administrator(), "create_topics", None)
        results = [] if create is None else list(create(use.names(), options))
        is_possible = not (database_problem(self.store) or broker_problem(use.manager))
        if is_possible and is_in_use(self.store, self._settings):
            results += self.cdc.create_topics(options)
        return results

    def health(self) -> HealthReport:
        """Return the liveness and readiness of this process's relay and consumers.

        It reads only state in memory, so it is safe on an event loop and during an outage.
        """
        return health_of(
            self._runtime, is_running=self.is_running, has_subscribers=bool(self._subscriptions)
        )

    def health_response(self, path: str) -> HealthResponse:
        """Return the body, status and headers for ``/healthz``, ``/readyz`` or ``/metrics``.

        Only the last segment of ``path`` counts. ``/metrics`` calls ``exposition()`` on
        ``metrics``; without that method, and for any other path, the status is 404.
        """
        check_type("path", path, str)
        return respond(path, self.health, self._metrics)

    @property
    def event_manager(self) -> IEventManager:
        """The event manager of the latest start, for publishing without the outbox.

        Raises:
            RuntimeError: The application has not been started.
        """
        if not isinstance(self._runtime, Runtime):
            raise RuntimeError("the event manager exists once the application has started")  # noqa: TRY004
        manager: IEventManager = self._runtime.container.resolve(IEventManager)
        return manager

    @overload
    def purge_inbox(self: "Application[sa.Engine]", *, older_than: dt.timedelta) -> int: ...
    @overload
    def purge_inbox(
        self: "Application[AsyncEngine]", *, older_than: dt.timedelta
    ) -> Coroutine[Any, Any, int]: ...
    def purge_inbox(self, *, older_than: dt.timedelta) -> int | Coroutine[Any, Any, int]:
        """Delete old rows of ``inbox=True`` in batches, and return their number.

        With an ``AsyncEngine``, await the result. An event that is redelivered after its row was
        deleted is handled again. Rows of other inbox namespaces are kept.
        """
        inbox = SqlAlchemyInbox(self._context.sessions, self._context.inbox_table)

        def purge() -> int:
            batch = functools.partial(inbox.purge, namespace=self.inbox_namespace)
            return sum(iter(lambda: batch(older_than=older_than), 0))

        return purge() if self._context.async_engine is None else greenlet_spawn(purge)

    def start(self, *, roles: Roles | None = None) -> None:
        """Validate the schema, then start the broker connection, the relay and the subscribers.

        It does nothing if the application is running in this process. It may be called again after
        ``shutdown`` and in a forked child. The application shuts down at exit.

        Args:
            roles: Replaces the application's roles until ``shutdown``.

        Raises:
            ConfigurationError: The engine or the arguments do not support the roles or the mode,
                or a relay would overtake events that a connector has not confirmed.
            InfrastructureError: The database or the broker failed. Nothing was started.
            OutboxSchemaError: A table is missing or invalid.
            SubscriptionError: A subscriber depends on one that does not exist.
            TypeError: The engine is async; use ``async with app``.
        """
        with self._lock:
            if not self.is_running:
                self._enter_sync(roles)

    def shutdown(self) -> None:
        """Send the queued events, wait for running subscribers and disconnect. Idempotent."""
        with application_loop_of(self.store.engine).waiting_for_threads(), self._lock:
            if self._inbox_purge is not None:
                self._inbox_purge.shutdown()
            if self._runtime is not None:
                self._runtime.shutdown()
            self._own_loop.stop()
            self._loop, self._open_starts = None, 0

    def __enter__(self) -> Self:
        self._enter_sync(None)
        return self

    def __exit__(self, *_: object) -> None:
        self._leave()

    async def __aenter__(self) -> Self:
        await self._enter_async(None)
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._off_loop(self._leave)

    @contextlib.asynccontextmanager
    async def lifespan(
        self, _asgi_app: object = None, /, *, roles: Roles | None = None
    ) -> AsyncIterator[None]:
        """Run the application, then dispose of the engine: ``FastAPI(lifespan=app.lifespan)``."""
        async with contextlib.AsyncExitStack() as stack:
            stack.push_async_callback(lambda: uninterrupted(self._dispose()))
            await self._enter_async(roles)
            stack.push_async_exit(self.__aexit__)
            yield

    def run(
        self,
        *,
        roles: Roles | None = None,
        health_port: int | None = None,
        health_host: str = "127.0.0.1",
    ) -> None:
        """Run the application until SIGINT or SIGTERM, as the main function of a worker process.

        Args:
            roles: Replaces the application's roles.
            health_port: Serves ``/healthz``, ``/readyz`` and ``/metrics`` on this port once the
                application has started. With 0, a free port is chosen and logged.
            health_host: The address to listen on. There is no authentication.
        """
        if running_loop() is not None:
            raise RuntimeError("run() starts an event loop: in a coroutine, use `async with app`")
        server = health_server(health_host, health_port, self.health_response)
        with ChildSignalReset(), server as serve:
            asyncio.run(self._run(roles, serve))

    def wait_until_idle(self, timeout: dt.timedelta = _IDLE_TIMEOUT) -> bool:
        """Block until the outbox has nothing left to send; return ``False`` on timeout.

        Without a broker, the subscribers have then run too. With change data capture, it waits
        for the confirmations. On an event loop, use
        ``await asyncio.to_thread(app.wait_until_idle)``.

        Raises:
            RuntimeError: The application is not running, or this thread runs its event loop.
        """
        check_type("timeout", timeout, dt.timedelta)
        if self._runtime is None or not self.is_running:
            raise RuntimeError("the application is not running: call this inside `with app:`")
        loop = running_loop()
        if loop is not None and (loop is self._loop or self._context.async_engine is not None):
            raise RuntimeError(
                "this would block the event loop: use await asyncio.to_thread(app.wait_until_idle)"
            )
        return self._runtime.wait_until_idle(timeout)

    def relay_application(self) -> RelayApplication:
        """Return a relay for ``python -m pragmatic_ddd_relay --app module:app``."""
        container = self._container()
        manager = container.resolve(IEventManager)
        roles = {"relay"}
        if not self._has_broker:
            roles.add("consume")
            self._subscribe(manager, self._context)
        groups = self._new_inbox_monitor(roles, manager)
        checks = Runtime((), container, self.store, lambda: self._validate(roles), None, groups)
        self._notifier.runtime = checks  # subscribers may store events
        lifecycles = [checks, manager]
        optional = self._new_confirmation(roles), self._new_inbox_purge(roles)
        lifecycles += [one for one in optional if one is not None]
        return RelayApplication(relay=container.resolve(OutboxRelay), lifecycles=lifecycles)

    @contextlib.contextmanager
    def _under_test(self, runtime: ITestRuntime) -> Iterator[Wiring]:
        """Let ``runtime`` handle start and shutdown, for the ``outbox_tester`` fixture."""
        if self._test_runtime is not None:
            raise RuntimeError("this application already has a tester: call outbox_tester once")
        if self.is_running:
            raise RuntimeError(
                "the application is already running: call outbox_tester(app) before it starts, "
                "for example by making the fixture of the test client depend on it"
            )
        self.outbox.attach(self.engine)  # another application may have been created since
        expects_start = self._notifier.expects_start
        self._notifier.expects_start, self._notifier.runtime = False, None
        self._runtime = self._test_runtime = runtime
        mode = self.store.mode
        if mode is OutboxMode.CDC:  # no connector confirms a test's rows
            self.store.mode = OutboxMode.SWITCHING
        try:
            yield Wiring(self._subscriptions, self._context, self._serializer, self._metrics)
        finally:
            self.shutdown()
            self._runtime = self._test_runtime = None
            self._notifier.expects_start, self.store.mode = expects_start, mode

    async def _off_loop(self, function: Callable[[], None]) -> None:
        """Call a function in a thread, because it may wait for subscribers on this loop."""
        if self._test_runtime is None:
            await uninterrupted(asyncio.to_thread(function))
        else:
            function()

    async def _run(self, roles: Roles | None, on_start: Callable[[], None]) -> None:
        loop, stop = asyncio.get_running_loop(), asyncio.Event()

        def on_signal() -> None:
            stop.set()
            for number in STOP_SIGNALS:  # a second signal ends the process at once
                loop.remove_signal_handler(number)
                signal.signal(number, signal.SIG_DFL)

        handlers = {number: signal.getsignal(number) for number in STOP_SIGNALS}
        for number in STOP_SIGNALS:
            loop.add_signal_handler(number, on_signal)
        async with self.lifespan(roles=roles):
            on_start()
            await stop.wait()
        for number, handler in handlers.items():
            signal.signal(number, handler)

    async def _dispose(self) -> None:
        is_held = self._test_runtime is not None and self._test_runtime.holds_connection
        # Closing a single connection would lose an in-memory database.
        if self.is_running or is_held or self.store.has_single_connection:
            return
        if isinstance(self.engine, AsyncEngine):
            await close_connections(self.engine.pool)
            await self.engine.dispose()
        else:
            await self._off_loop(self.engine.dispose)

    def _enter_sync(self, roles: Roles | None) -> None:
        if isinstance(self.engine, AsyncEngine):
            raise TypeError(
                "the engine is async: use `async with app`, app.lifespan or app.run() to start it"
            )
        self._enter(roles, None)

    async def _enter_async(self, roles: Roles | None) -> None:
        loop = asyncio.get_running_loop()
        if not self.is_running:
            self.store.use_running_loop()
        try:
            await self._off_loop(functools.partial(self._enter, roles, loop))
        except asyncio.CancelledError:
            await self._off_loop(self._leave)
            raise

    def _enter(self, roles: Roles | None, loop: asyncio.AbstractEventLoop | None) -> None:
        taken = self._roles if roles is None else checked_roles(roles, has_broker=self._has_broker)
        with self._lock:
            if not self.is_running:
                self._open_starts = 0  # a forked child inherits the parent's
                self._start(taken, loop)
            self._open_starts += 1

    def _leave(self) -> None:
        with self._lock:
            self._open_starts -= 1
            if self._open_starts <= 0:
                self.shutdown()

    def _start(self, roles: frozenset[str], loop: asyncio.AbstractEventLoop | None) -> None:
        needs_group = "consume" in roles and self._subscriptions
        if needs_group and self._broker is not None and self._broker.group is None:
            problem = 'subscribers need a group: name the service, as in group="warehouse"'
            raise ConfigurationError([problem])
        if self._test_runtime is not None:
            self._test_runtime.start(loop)
            return
        container = self._container()
        manager = container.resolve(IEventManager)
        self._loop = loop
        # An event manager that was passed as an instance keeps those of a failed start.
        if "consume" in roles and manager is not self._subscribed_manager:
            self._subscribe(manager, self._context)
            self._subscribed_manager = manager
        self.outbox.attach(self.engine)  # another application may have been created since
        confirmation = self._new_confirmation(roles)
        groups = self._new_inbox_monitor(roles, manager)
        validate = functools.partial(self._validate, roles)
        runtime = Runtime(roles, container, self.store, validate, confirmation, groups)
        self._runtime = self._notifier.runtime = runtime
        runtime.start()
        call_at_exit(self.shutdown)
        self._inbox_purge = self._new_inbox_purge(roles)
        if self._inbox_purge is not None:
            self._inbox_purge.start()

    @property
    def _sends(self) -> bool:
        return self.store.mode is OutboxMode.RELAY

    def _new_store(
        self, table: sa.Table, archive: sa.Table | None, mode: OutboxMode, manager: IEventManager
    ) -> SqlAlchemyOutboxStore:
        if mode is not OutboxMode.RELAY and self._broker and (reason := broker_problem(manager)):
            raise ConfigurationError([reason])
        is_sqlite = self.engine.dialect.name == "sqlite"
        store = SqlAlchemyOutboxStore(
            sync_engine_of(self.engine),
            table,
            separate_pool=True,
            archive=archive,
            notify=OutboxRelayConfig.bind(self._settings).notify,
            mode=OutboxMode.RELAY if is_sqlite else mode,
            largest_record_bytes=largest_record_bytes(manager),
        )
        if store.mode is not mode:  # on SQLite it can be tested, but not started
            store.mode = OutboxMode.SWITCHING
        return store

    def _new_confirmation(self, roles: frozenset[str] | set[str]) -> ConfirmationLoop | None:
        if self._sends or not roles:
            return None
        connector = self.cdc  # checks the database and the broker in every role
        if "relay" not in roles:
            return None
        check_can_confirm(connector)
        return ConfirmationLoop(
            confirm=connector.confirm, close=connector.close, metrics=self._metrics
        )

    def _new_inbox_purge(self, roles: frozenset[str] | set[str]) -> InboxPurge | None:
        if self._inbox_retention is None or not self._uses_inbox_table(roles):
            return None
        table, namespace = self._context.inbox_table, self.inbox_namespace
        return InboxPurge(self._limited_store(), table, self._inbox_retention, namespace)

    def _new_inbox_monitor(self, roles: Collection[str], manager: object) -> InboxGroupMonitor:
        uses = inbox_uses(self._subscriptions if "consume" in roles else (), self._context, manager)
        return InboxGroupMonitor(uses, self.store, self._limited_store())

    def _validate(self, roles: frozenset[str] | set[str]) -> None:
        if not self._sends and (reason := database_problem(self.store)):
            raise ConfigurationError([reason])
        if roles and self.store.has_single_connection:
            problem = (
                "engine has a single connection (in-memory SQLite or StaticPool), which background "
                "threads cannot share: use a file, as in sqlite:///shop.db, or in tests the "
                "outbox_tester fixture"
            )
            raise ConfigurationError([problem])
        if roles and self._misses_broker:
            problem = "topic or group is set, but broker is None"
            if not self._subscriptions:
                advice = "pass the broker's URL, or roles=[] to keep the events in the outbox"
                raise ConfigurationError([f"{problem}, so no one would receive events: {advice}"])
            _logger.warning("%s: events reach only the subscribers in this process", problem)
        store = self._limited_store()
        for table in self._tables_for(roles):
            store.validate_schema(table)
        if self._sends and not roles.isdisjoint({"write", "relay"}):
            store.check_may_send()

    def _tables_for(self, roles: frozenset[str] | set[str]) -> list[sa.Table]:
        inboxes = [one.inbox for one in self._subscriptions if "consume" in roles]
        tables = [self.store.table]
        if self.outbox.places is not None:
            tables.append(self.outbox.places.table)
        if self.store.archive is not None and "relay" in roles:
            tables.append(self.store.archive)
        if self._uses_inbox_table(roles):
            tables.append(self._context.inbox_table)
        if "watermark" in inboxes:
            tables.append(self._context.watermark_table)
        return tables

    def _uses_inbox_table(self, roles: frozenset[str] | set[str]) -> bool:
        inboxes = [one.inbox for one in self._subscriptions if "consume" in roles]
        return True in inboxes or "watermark" in inboxes

    def _limited_store(self) -> SqlAlchemyOutboxStore:
        config = OutboxRelayConfig.bind(self._settings)
        store = with_limits(self.store, config, self._metrics, PublishPath.RELAY)
        return cast("SqlAlchemyOutboxStore", store)

    def _subscribe(self, manager: IEventManager, context: HandlerContext) -> None:
        registry = self._tracing.event_manager(manager)
        for subscription in self._subscriptions:
            subscription.register(registry, context)

    def _container(self, manager: IEventManager | None = None) -> punq.Container:
        container = punq.Container()
        container.register(IConfigurationSource, instance=self._settings)
        container.register(IEventSerializer, instance=self._serializer)
        container.register(IEventMetrics, instance=self._metrics)
        container.register(IOutboxStore, instance=self.store)
        manager = self._new_event_manager() if manager is None else manager
        # Only the relay and the eager publisher get the tracing proxy; the last registration wins.
        container.register(IEventManager, instance=self._tracing.event_manager(manager))
        register_core_services(container)
        container.resolve(EagerOutboxPublisher)  # creates the relay too, and checks the settings
        container.register(IEventManager, instance=manager)
        return container

    def _new_event_manager(self) -> IEventManager:
        manager = self._configured_event_manager()
        if expect := getattr(manager, "expect_subscribers", None):  # in roles without consume too
            expect(subscribed_names(self._subscriptions))
        return manager

    def _configured_event_manager(self) -> IEventManager:
        if self._broker is not None:
            return self._broker.event_manager(self._serializer, self._metrics, self._source)
        given = self._event_manager
        if given is None:
            config = LocalEventManagerConfig.bind(self._settings)
            return ThreadPoolEventManager(self._serializer, config, self._metrics)
        manager = given(self._serializer) if callable(given) else given
        check_port("event_manager", manager, IEventManager)
        return manager

    def _encoding(self, headers: HeaderSource, limit: int, manager: object) -> ApplicationEncoding:
        check_type("largest_payload_bytes", limit, int)
        limits = [(limit, "increase largest_payload_bytes")]
        if self._broker is not None:
            limits.insert(0, self._broker.size_limit)
        elif size := getattr(getattr(manager, "config", None), "largest_body_bytes", None):
            limits.insert(0, (size, "increase largest_body_bytes and the broker's own limit"))
        limit, remedy = min(limits, key=lambda one: one[0])
        return ApplicationEncoding(
            serializer=self._serializer,
            headers=self._tracing.headers(headers),
            largest_payload_bytes=limit,
            event_names=frozenset(one.event_type for one in self._events),
            size_remedy=remedy,
        )

    def _renew_lock(self) -> None:
        self._lock = threading.RLock()  # reentrant, because a signal handler may shut down
