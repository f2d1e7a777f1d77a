"""The Debezium connector of one outbox: its configuration, life cycle and state.

The connector sees only flushed commits, so ``synchronous_commit=off`` adds latency. On PostgreSQL,
it also decodes the log of the service's other tables.

An interrupted snapshot starts again by itself, on PostgreSQL with a new slot. Except on MariaDB,
any restart after the loss of the slot or the binary log also takes a new snapshot. The warning
about an old Debezium sees only the newest version on the Connect worker that responds.
"""

import contextlib
import datetime as dt
import functools
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence

import attrs

from pragmatic_ddd._loggers import get_logger
from pragmatic_ddd._misuse import MisuseLog
from pragmatic_ddd.application.background.process import reset_in_child
from pragmatic_ddd.application.diagnosis import (
    Finding,
    Problem,
    Severity,
    problem_of,
    running_error,
    warning,
)
from pragmatic_ddd.application.events import ConfigurableTopicResolver
from pragmatic_ddd.application.events.wire_format import DEFAULT_SOURCE, is_source
from pragmatic_ddd.application.inputs.arguments import implements, of_type
from pragmatic_ddd.application.metrics import NoMetrics
from pragmatic_ddd.application.outbox import ConfirmationLoop
from pragmatic_ddd.application.outbox.destination.gate import DestinationGate, other_destination
from pragmatic_ddd.application.outbox.sending.own_work import IOwnWork
from pragmatic_ddd.application.topic_setup import SetupResult, TopicOptions
from pragmatic_ddd.errors import ConfigurationError, OutboxStoreError
from pragmatic_ddd.ports import IEventMetrics, ITopicResolver, OutboxMode
from pragmatic_ddd_cdc.binlog import Binlog
from pragmatic_ddd_cdc.config import CdcConfig
from pragmatic_ddd_cdc.dropped_rows import DroppedRows
from pragmatic_ddd_cdc.errors import CdcError
from pragmatic_ddd_cdc.own_service import OwnService
from pragmatic_ddd_cdc.postgresql import PostgresLog
from pragmatic_ddd_cdc.properties import (
    Drift,
    check_extra_properties,
    default_name,
    heartbeat_topic,
    history_topic,
    source_properties,
)
from pragmatic_ddd_cdc.read_back import UNVERIFIED, Routes, denial
from pragmatic_ddd_cdc.redaction import masked
from pragmatic_ddd_cdc.rest_api import (
    FAILED,
    MISSING,
    RUNNING,
    STOPPED,
    UNASSIGNED,
    ConnectApi,
    TaskState,
)
from pragmatic_ddd_cdc.rounds import Rounds
from pragmatic_ddd_cdc.service_confirmation import ServiceConfirmation
from pragmatic_ddd_cdc.stalls import KEEP_ALIVE, reconnects_itself
from pragmatic_ddd_cdc.topic_reader import TopicReader
from pragmatic_ddd_cdc.transaction_log import APPLY, ITransactionLog, LogState, listed
from pragmatic_ddd_cdc.transforms import routed_topic, transform_properties
from pragmatic_ddd_kafka import KafkaConfig, KafkaStartError, checked_topic
from pragmatic_ddd_kafka.admin import connect_admin, connect_cluster
from pragmatic_ddd_kafka.client import OAuthCallback
from pragmatic_ddd_kafka.diagnosis import check_replicas
from pragmatic_ddd_kafka.topic_setup import create_single_partition_topics
from pragmatic_ddd_sqlalchemy import SqlAlchemyOutboxStore
from pragmatic_ddd_sqlalchemy.connections.untraced import untraced
from pragmatic_ddd_sqlalchemy.store.destination import DestinationRecord, DestinationRow

_logger = get_logger(__name__)
_misuse = MisuseLog(__name__)

_CHECK_SETTINGS = "check the cdc.* settings, and that Kafka and Kafka Connect are running"
# The subscribers of an application wait for the next round.
_SERVICE_INTERVAL = dt.timedelta(milliseconds=500)
_MIN_DEBEZIUM = (3, 7, 1)
_OFFSET_AHEAD = "the offset of connector {} is ahead of the database's log"
_ROUTE_ADVICE = (
    "if this release is the newest, run `pragmatic-ddd cdc apply`, then `pragmatic-ddd resend` any "
    "of these events that are already stored"
)
_HEARTBEAT_SETTINGS = {"cleanup.policy": "delete", "retention.ms": "3600000"}
_HISTORY_SETTINGS = {"cleanup.policy": "delete", "retention.ms": "-1", "retention.bytes": "-1"}


@attrs.frozen(kw_only=True)
class CdcStatus:
    """The state of a connector.

    Attributes:
        name: The connector's name.
        state: ``MISSING``, or Connect's state of its task, such as ``RUNNING`` or ``FAILED``.
        worker: The ``host:port`` of the worker that runs the task.
        is_streaming: Whether it has finished its snapshot and committed a position in the log.
        retained_bytes: The WAL that PostgreSQL keeps for it.
        problems: What keeps it from delivering events as the application expects.
    """

    name: str
    state: str
    worker: str | None
    is_streaming: bool
    retained_bytes: int | None
    problems: tuple[Finding, ...]

    @property
    def is_ready(self) -> bool:
        """Whether it is streaming and has no problem."""
        return self.is_streaming and not self.problems


@attrs.frozen
class _Reading:
    """What Connect and then the database reported. ``sent`` is the committed position."""

    drift: Drift | None
    task: TaskState
    log: LogState
    sent: int | None
    is_past_snapshot: bool

    @property
    def has_position(self) -> bool:
        """Whether it has committed one. In a shared database, an idle one may have read nothing."""
        return self.sent is not None or (self.log.is_shared and self.is_past_snapshot)

    @property
    def is_ahead(self) -> bool:
        """Whether the offset is past the end of the log, as after a restore."""
        return self.sent is not None and self.sent > self.log.end


@attrs.frozen(kw_only=True)
class ConnectorInternals:
    """The methods of ``CdcConnector`` that only an application calls."""

    confirmation_of_service: Callable[[IOwnWork, IEventMetrics], ConfirmationLoop]


@attrs.define(kw_only=True, eq=False, slots=False)
class CdcConnector:
    """Manages the Debezium connector that sends an outbox to Kafka. Thread-safe.

    Creating it connects to nothing. Its methods block. They raise ``OutboxStoreError`` if the
    database fails, ``CdcError`` if Kafka Connect does, and ``ConfigurationError`` if they need
    ``cdc.connect-url`` and it is not set.

    Without an ``Application``, create the store with ``mode="cdc"``, and use no eager publisher.
    The relay then only purges and reports metrics::

        connector.create_topics(TopicOptions())  # only its own; the event topics must exist
        connector.apply()
        with relay, ConfirmationLoop(confirm=connector.confirm, close=connector.close):
            serve()

    The names of the table and its schema must not contain ``,``, ``"`` or ``${``.

    Attributes:
        store: The outbox store, on PostgreSQL, MariaDB or MySQL.
        settings: The ``cdc.*`` settings.
        kafka: The application's Kafka settings, for checking and creating topics.
        topics: Resolves the topic of each event type, once.
        event_types: The names of the events. Others go to ``event.topic.default``. With a custom
            resolver, or without that setting, they stop the connector until it is updated.
        event_aliases: Their former names, which an older release may still store. Each is routed
            if it has a topic.
        source: The CloudEvents ``source`` of the messages.
        oauth_callback: See ``KafkaEventManager``.
        metrics: Counts the events that the connector has skipped.

    Raises:
        ConfigurationError: The database is not supported, or ``cdc.properties`` sets a property
            that delivery depends on.
    """

    store: SqlAlchemyOutboxStore = attrs.field(validator=of_type(SqlAlchemyOutboxStore))
    settings: CdcConfig = attrs.field(validator=of_type(CdcConfig))
    kafka: KafkaConfig = attrs.field(validator=of_type(KafkaConfig))
    topics: ITopicResolver = attrs.field(validator=implements(ITopicResolver))
    event_types: Sequence[str]
    event_aliases: Sequence[str] = ()
    source: str = attrs.field(default=DEFAULT_SOURCE, validator=is_source)
    oauth_callback: OAuthCallback | None = attrs.field(default=None, repr=False)
    metrics: IEventMetrics = attrs.field(factory=NoMetrics, validator=implements(IEventMetrics))
    _service: OwnService | None = attrs.field(default=None, alias="_service", repr=False)

    def __attrs_post_init__(self) -> None:
        if (dialect := self.store.engine.dialect.name) not in ("postgresql", "mariadb", "mysql"):
            raise ConfigurationError([f"CDC needs PostgreSQL, MariaDB or MySQL, got {dialect}"])
        check_extra_properties(self.settings)
        self._api = ConnectApi(self.settings, self.name)
        self._misrouted: list[str] = []
        self._has_checked_risks = False
        self._start_rounds()
        reset_in_child(self._restart_rounds)

    @property
    def name(self) -> str:
        """The name of the connector, and of PostgreSQL's slot and publication."""
        return self.settings.name or default_name(self.store)

    @property
    def is_in_use(self) -> bool:
        """Whether the outbox is not in ``relay`` mode, or ``cdc.connect-url`` is set."""
        return self.store.mode is not OutboxMode.RELAY or self.settings.connect_url is not None

    def config(self) -> dict[str, str]:
        """Return the connector's properties. Secrets are masked, unless they are placeholders."""
        return masked(self._properties)

    def differences(self) -> list[str]:
        """Describe the properties that ``apply`` would change, without their secrets."""
        drift = self._drift()
        return [] if drift is None else drift.descriptions

    def apply(self, *, reset: bool = False, dry_run: bool = False) -> str:
        """Create, update, restart or repair the connector, without waiting until it is ready.

        A connector that may have missed rows is reset: it loses its offset and slot, and starts
        with a snapshot of the rows that are not confirmed. Known causes of skipped events, such as
        an old Debezium, are logged as warnings.

        Args:
            reset: Reset it in any case, even if it reads another server or table.
            dry_run: Change nothing.

        Returns:
            ``created``, ``reset``, ``updated``, ``restarted`` or ``unchanged``.

        Raises:
            CdcError: A server setting, a missing grant or topic, or an oversized event would stop
                the connector, its name is taken, the outbox has another destination, or it can skip
                events that nothing reads back. Nothing was changed.
            KafkaStartError: Kafka is unreachable.
        """
        _reject(list(self._destination_problems()))
        reading = self._read()
        if not reset:
            self._check_ownership(reading.drift)
        problems = [*self._log.server_problems(), *self._user_problems()]
        _reject([*problems, *self._missing_topics(), *self._oversized_rows()])
        self._check_skip_risks(self._properties)
        action = self._action(reading, reset=reset)
        if dry_run or action == "unchanged":
            return action
        if reading.drift is not None and reading.drift.publishes_jobs:
            self.store.cdc.release()  # the snapshot recognizes a job only if it is PENDING
        if action == "created":
            self._log.reset()
            self._api.create_stopped(self._properties)
        if action in ("created", "reset"):
            self._api.stop()
            self._api.delete_offsets()  # those of a deleted connector remain
        if action == "reset":  # only now, so that an interrupted reset is repeated
            try:
                self._log.reset()
            except CdcError as error:
                state = f"connector {self.name} is stopped and sends nothing until it is reset"
                raise CdcError(f"{state}: {error}") from error
        if reading.drift is not None and reading.drift.names:
            self._api.update(self._properties)
        if action in ("restarted", "updated") and reading.task.state == FAILED:
            self._api.restart()
        self._api.resume()
        return action

    def status(self) -> CdcStatus:
        """Return the connector's state, with the problems of its task, properties and topics."""
        reading = self._read()
        problems = [*self._sending_problems(reading), *self._missing_topics()]
        if reading.sent is None or reading.log.is_unread:
            problems += self._user_problems()
        if (drift := reading.drift) is not None and drift.names and not drift.unsafe:
            problem = f"connector {self.name} differs in {listed(drift.descriptions)}"
            problems.append(Problem(problem, _ROUTE_ADVICE if drift.route_differences else APPLY))
        # A task that keeps failing to connect is RUNNING too.
        is_running = reading.task.state == RUNNING and not reading.log.is_unread
        return CdcStatus(
            name=self.name,
            state=reading.task.state,
            worker=reading.task.worker,
            is_streaming=is_running and reading.has_position,
            retained_bytes=reading.log.retained_bytes,
            problems=tuple(map(_finding, problems)),
        )

    def confirm(self) -> int:
        """Mark the rows whose ids have been read back from Kafka as sent, and return their number.

        A row that the connector has skipped is logged, counted and stored again, and a task that
        has stopped reading the binary log is restarted. Without permission to read its topic, a
        row is confirmed once the connector's offset has passed it.

        Each of these takes several calls, so call it about once a second, and ``close`` at the
        end. It does not wait for the connector. Any number of processes may call it.

        Raises:
            CdcError: The connector is not running or may skip events, or Kafka failed. A connector
                whose offset is ahead of the log may have been stopped.
            ConfigurationError: The outbox belongs to an ``Application``. Only its ``relay`` role
                may confirm, because that also passes the events to its subscribers.
        """
        if self._service is not None:
            problem = (
                "an Application's subscribers get its events as they are confirmed: start it with "
                "the relay role instead of calling confirm()"
            )
            raise ConfigurationError([problem])
        return self._confirm(None)

    @property
    def internals(self) -> ConnectorInternals:
        """The parts that only the library's own packages use.

        :meta private:
        """
        return ConnectorInternals(confirmation_of_service=self._confirmation_of_service)

    def _confirmation_of_service(
        self, own_work: IOwnWork, metrics: IEventMetrics
    ) -> ConfirmationLoop:
        """Return the loop of an application's ``relay`` role, which also stores its deliveries."""
        dropped = DroppedRows(self.store.cdc.internals.storing_with(own_work), own_work)

        def store_jobs() -> int:
            with untraced():
                self._check_destination()
                return dropped.store_jobs()

        return ServiceConfirmation(
            confirm=functools.partial(self._confirm, own_work),
            close=self.close,
            store_jobs=store_jobs,
            interval=_SERVICE_INTERVAL,
            metrics=metrics,
        )

    def close(self) -> None:
        """Close the connections to Kafka that ``confirm`` keeps. A later call opens new ones."""
        with self._lock:
            self._rounds.reader.close()

    def remove(self, *, dry_run: bool = False) -> bool:
        """Delete the connector, its offsets, slot and publication. Topics stay.

        Returns:
            Whether there was anything to delete.

        Raises:
            CdcError: Events still depend on the connector, or it belongs to another outbox.
                Nothing was changed.
        """
        if self.store.mode is not OutboxMode.RELAY:
            raise CdcError(
                f"outbox.mode is {self.store.mode}, so only the connector sends events: deploy "
                "switching, run `pragmatic-ddd cdc release`, and deploy relay first"
            )
        if count := self.store.cdc.lag().unconfirmed:
            raise CdcError(
                f"no relay would send the unconfirmed events ({count}): make sure that no process "
                "has outbox.mode cdc, and run `pragmatic-ddd cdc release` first"
            )
        drift = self._drift()
        self._check_ownership(drift)
        exists = drift is not None or self._log.has_objects()
        if not dry_run:
            if drift is not None:
                self._api.stop()
                self._api.delete_offsets()
                self._api.delete()
            self._log.remove()
        return exists

    def create_topics(self, options: TopicOptions) -> list[SetupResult]:
        """Create the connector's own topics, where missing. Each has one partition."""
        return create_single_partition_topics(
            self.kafka, self._own_topics, options, self.oauth_callback
        )

    def diagnose(self) -> list[Finding]:
        """Return the problems for ``doctor``. If CDC is not in use, that is a leftover slot."""
        if not self.is_in_use:
            # A server that hides its log, such as a standby, is a problem only for CDC.
            with contextlib.suppress(CdcError, ConfigurationError, OutboxStoreError):
                return list(map(_finding, self._leftovers()))
            return []
        try:
            problems = [*self._log.warnings(), *self._oversized_rows(), *self._dead_letters()]
            try:
                status = self.status()
                routes = self._compared(self._drift())
                problems += [*self._skip_risks(routes.actual), *self._read_back_problems(routes)]
                problems += self._single_replicas()
            except (CdcError, ConfigurationError, KafkaStartError) as error:
                unreachable = Problem(str(error), _CHECK_SETTINGS)
                problems = [*self._log.server_problems(), unreachable, *problems]
                return list(map(_finding, problems))
        except (CdcError, ConfigurationError) as error:
            return [_finding(problem_of(error, default_fix=_CHECK_SETTINGS))]
        if status.state == MISSING:
            problems += self._leftovers()
        elif not status.is_streaming and not status.problems:
            problem = f"connector {self.name} is not streaming: it may be taking its snapshot"
            problems.append(warning(problem, "wait; if it stays so, read the worker's log"))
        findings = [*status.problems, *map(_finding, problems)]
        if self.store.mode is OutboxMode.RELAY:  # no event depends on the connector
            return [attrs.evolve(finding, severity=Severity.WARNING) for finding in findings]
        return findings

    def _confirm(self, own_work: IOwnWork | None) -> int:
        with self._lock, untraced():
            try:
                self._check_destination()
                reading = self._read()
                self._discard_offset_if_ahead(reading)
                _reject(list(self._sending_problems(reading)))
                self._report_routes(reading.drift)
                routes = self._compared(reading.drift)
                self._check_skip_risks(routes.actual)
                return self._rounds.run(
                    log=self._log,
                    state=reading.log,
                    sent=reading.sent,
                    is_past_snapshot=reading.is_past_snapshot,
                    routes=routes,
                    own_work=own_work,
                )
            except BaseException:
                self._rounds.forget()
                raise

    def _check_destination(self) -> None:
        if self._gate is not None:  # otherwise, the rows are checked as they are confirmed
            self._gate.check()

    @functools.cached_property
    def _gate(self) -> DestinationGate | None:
        if self._service is None:
            return None
        record = DestinationRecord(self.store.internals.limited_transactions)
        return DestinationGate(self._service.destination, record)

    def _destination_problems(self) -> Iterator[Problem]:
        recorded = self.store.cdc.read(DestinationRow(self.store.table).read)
        if recorded is None:
            return
        # A hand-wired connector has no event manager to name, so only the group is compared.
        by_hand = attrs.evolve(recorded, group=None)
        own = by_hand if self._service is None else self._service.destination
        if problem := other_destination(recorded, own):
            yield problem

    def _start_rounds(self) -> None:
        self._lock = threading.Lock()
        self._rounds = Rounds(self.store, self._api, self._new_reader(), self.metrics)

    def _restart_rounds(self) -> None:
        self._rounds.reader.abandon()
        self._start_rounds()

    def _new_reader(self) -> TopicReader:
        return TopicReader(self.kafka, self.name, self.oauth_callback)

    @property
    def _is_postgresql(self) -> bool:
        return self.store.engine.dialect.name == "postgresql"

    @functools.cached_property
    def _log(self) -> ITransactionLog:
        return (PostgresLog if self._is_postgresql else Binlog).of(self.store, self.name)

    @functools.cached_property
    def _routes(self) -> dict[str, str]:
        routes = {}
        try:
            for alias in self.event_aliases:
                with contextlib.suppress(ConfigurationError):
                    routes[alias] = self.topics.resolve(alias)
            routes |= {name: self.topics.resolve(name) for name in self.event_types}
            return {name: checked_topic(topic) for name, topic in routes.items()}
        except ValueError as error:
            raise ConfigurationError([str(error)]) from error

    @functools.cached_property
    def _properties(self) -> dict[str, str]:
        default_topic = None
        if type(self.topics) is ConfigurableTopicResolver:
            with contextlib.suppress(ConfigurationError):
                default_topic = self.topics.resolve("default")
        properties = source_properties(
            name=self.name,
            settings=self.settings,
            store=self.store,
            log=self._log,
            kafka=self.kafka.bootstrap_servers,
            drops_jobs=self._service is not None,
        )
        transforms = transform_properties(
            source=self.source,
            topics=self._routes,
            default_topic=default_topic,
            heartbeat_topic=heartbeat_topic(self.name),
            extract_headers=self.settings.extract_headers,
            heartbeat_rows=self._is_postgresql,
            service=self._service,
        )
        return properties | self.settings.extra_properties | transforms

    @property
    def _own_topics(self) -> dict[str, dict[str, str]]:
        history = {} if self._is_postgresql else {history_topic(self.name): _HISTORY_SETTINGS}
        return {heartbeat_topic(self.name): _HEARTBEAT_SETTINGS} | history

    def _compared(self, drift: Drift | None) -> Routes:
        return Routes(self._properties if drift is None else drift.actual, self._properties)

    def _drift(self) -> Drift | None:
        actual = self._api.properties()
        return None if actual is None else Drift(self._properties, actual)

    def _read(self) -> _Reading:
        # The offset is read first: the rest must describe the time up to its commit.
        offset = self._api.offset()
        drift, task, state = self._drift(), self._api.task(), self._log.state()
        if drift is not None and task.state == MISSING:
            task = TaskState(UNASSIGNED)  # just created
        is_in_snapshot = offset.get("snapshot", False) not in (False, "false")
        sent = None if is_in_snapshot else self._log.position_of(offset, state)
        return _Reading(drift, task, state, sent, bool(offset) and not is_in_snapshot)

    def _action(self, reading: _Reading, *, reset: bool) -> str:
        if reading.drift is None:
            return "created"
        if reset or reading.drift.unsafe or reading.log.problems or reading.is_ahead:
            return "reset"
        # Its offset may have been edited, or a process may have died before deleting it.
        if reading.task.state == STOPPED:
            return "reset"
        # On MariaDB, Debezium fails instead of taking a snapshot.
        if reading.task.state != RUNNING and reading.sent and self._log.is_purged(reading.sent):
            return "reset"
        if reading.drift.names:
            return "updated"
        return "unchanged" if reading.task.state in (RUNNING, UNASSIGNED) else "restarted"

    def _check_ownership(self, drift: Drift | None) -> None:
        if drift is not None and drift.of_source:
            _reject([self._foreign(drift)])
        # Its connector may run in another Connect cluster.
        if drift is None and (table := self._log.other_table()):
            raise CdcError(
                f"publication {self.name} belongs to another table ({table}): set another "
                "cdc.name; if the outbox has moved, run `pragmatic-ddd cdc apply --reset`"
            )

    def _foreign(self, drift: Drift) -> Problem:
        return Problem(
            f"connector {self.name} reads another server or table ({listed(drift.of_source)})",
            "set another cdc.name, or correct cdc.database-host and cdc.database-port; if the "
            "outbox has moved, run `pragmatic-ddd cdc apply --reset`",
        )

    def _sending_problems(self, reading: _Reading) -> Iterator[Problem]:
        drift, task = reading.drift, reading.task
        if drift is None:
            yield from self._log.server_problems()
            is_optional = self.store.mode is OutboxMode.RELAY
            fix = f"{APPLY}, or unset cdc.connect-url to keep the relay" if is_optional else APPLY
            yield Problem(f"connector {self.name} does not exist", fix)
            return
        yield from reading.log.problems
        if drift.unsafe and drift.of_source:
            yield self._foreign(drift)
        elif drift.publishes_jobs:
            problem = f"connector {self.name} publishes local jobs, and does not mark events"
            yield Problem(problem, APPLY)
        elif drift.unsafe:
            problem = f"connector {self.name} may skip events: it differs in {listed(drift.unsafe)}"
            yield Problem(problem, APPLY)
        elif reading.is_ahead:
            yield running_error(_OFFSET_AHEAD.format(self.name), APPLY)
        if task.state == FAILED:
            problem = f"connector {self.name} has failed: {task.error}"
            yield running_error(problem, f"resolve that error, and {APPLY}")
        elif task.state != RUNNING:
            is_starting = task.state in (UNASSIGNED, "RESTARTING")
            fix = "wait until a worker starts its task" if is_starting else APPLY
            yield running_error(f"connector {self.name} is {task.state}", fix)

    def _discard_offset_if_ahead(self, reading: _Reading) -> None:
        """Stop the connector and delete an offset that is ahead of the log.

        The connector skips rows up to such an offset, and it looks valid once the log passes it.
        """
        if not reading.is_ahead or reading.drift is None or reading.drift.of_source:
            return
        lacks_slot = self._is_postgresql and reading.log.retained_bytes is None
        if lacks_slot:  # this may be a copy of the database that the connector reads
            return
        problem = _OFFSET_AHEAD.format(self.name)
        # The caller may not log this error, after those of the outage that preceded it.
        _logger.error("%s, as after a restore: stopping it and deleting the offset", problem)
        self._api.stop()
        self._api.delete_offsets()
        raise CdcError(f"{problem}, so the connector has been stopped: {APPLY}")

    def _report_routes(self, drift: Drift | None) -> None:
        """Log, once, the event types that the connector sends to the wrong topic."""
        misrouted = []
        if drift is not None and any(name.startswith("transforms") for name in drift.names):
            for name, topic in self._routes.items():
                if routed_topic(drift.actual, name) not in (topic, None):  # None stops the task
                    misrouted.append(name)
        if misrouted and misrouted != self._misrouted:
            _logger.error(
                "connector %s sends %s to another topic than this application would: %s",
                *(self.name, listed(misrouted), _ROUTE_ADVICE),
            )
        self._misrouted = misrouted

    def _check_skip_risks(self, properties: Mapping[str, str]) -> None:
        if not self._has_checked_risks:
            risks = list(self._skip_risks(properties))
            _reject([risk for risk in risks if risk.severity is Severity.ERROR])
            for risk in risks:
                _misuse.always("cdc-may-skip-events").warn("%s: %s", risk.problem, risk.fix)
            self._has_checked_risks = True

    def _skip_risks(self, properties: Mapping[str, str]) -> Iterator[Problem]:
        # Only reading back finds a skipped event. In relay mode, none depends on the connector.
        is_recoverable = self.settings.read_back or self.store.mode is OutboxMode.RELAY
        report = warning if is_recoverable else Problem
        version = self._api.plugin_version(self._properties["connector.class"])
        if version is not None and version < _MIN_DEBEZIUM:
            found, needed = (".".join(map(str, numbers)) for numbers in (version, _MIN_DEBEZIUM))
            yield report(
                f"Debezium {found} can skip events",
                f"install {needed} or newer on every Connect worker",
            )
        if not self._is_postgresql and reconnects_itself(properties):
            yield report(
                f"with {KEEP_ALIVE}, Debezium can skip the rest of a transaction as it reconnects",
                f"{APPLY}, without {KEEP_ALIVE} in cdc.properties",
            )
        if not self.settings.read_back:
            yield warning(f"cdc.read-back is false; {UNVERIFIED}", "set it to true")

    def _read_back_problems(self, routes: Routes) -> Iterator[Problem]:
        if not self.settings.read_back:
            return
        with contextlib.closing(self._new_reader()) as reader:
            denied = reader.denied_among(routes.topics)
        if denied:
            yield denial(denied)

    def _user_problems(self) -> Iterator[Problem]:
        return self._log.user_problems(self._properties["database.user"])

    def _missing_topics(self) -> Iterator[Problem]:
        _, found = connect_admin(self.kafka, self.oauth_callback)
        needed = {*(self._routes[name] for name in self.event_types), *self._own_topics}
        if missing := sorted(needed - found.keys()):
            yield Problem(
                f"missing topics would hold up all events: {listed(missing)}",
                "run `pragmatic-ddd topics create`; if they exist, grant this Kafka user Describe",
            )

    def _single_replicas(self) -> Iterator[Problem]:
        _, cluster = connect_cluster(self.kafka, self.oauth_callback)
        for finding in check_replicas(self.kafka, cluster, self._own_topics):
            yield warning(finding.problem, finding.fix)

    def _oversized_rows(self) -> Iterator[Problem]:
        if ids := self.store.cdc.oversized_ids():
            yield running_error(
                f"events above {self.store.largest_record_bytes} bytes would stop the connector: "
                f"{listed(ids)}",
                "increase kafka.largest-body-bytes and the topics' max.message.bytes, or skip "
                "them, so that they are never sent",
            )

    def _dead_letters(self) -> Iterator[Problem]:
        if self.store.mode is OutboxMode.RELAY and (count := self.store.backlog().failed):
            yield warning(
                f"the connector sends dead letters ({count}) and the events that they block",
                "first replay them, or skip those that should never be sent; see "
                "`pragmatic-ddd list --status FAILED`",
            )

    def _leftovers(self) -> Iterator[Problem]:
        if not self._is_postgresql or (size := self._log.state().retained_bytes) is None:
            return
        if self._log.other_table():
            return
        yield warning(
            f"replication slot {self.name} retains WAL ({size // 1024**2} MiB), but no connector "
            "is known to read it",
            "set cdc.connect-url, and run `pragmatic-ddd cdc apply` or `pragmatic-ddd cdc remove`",
        )


def _finding(problem: Problem) -> Finding:
    return Finding.of("cdc", problem)


def _reject(problems: Sequence[Problem]) -> None:
    if problems:
        raise CdcError("; ".join(map(str, problems)))
