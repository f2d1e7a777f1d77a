"""Migrates an application's tables and data from any earlier stored format.

Every step can be repeated, and can run in two processes at once. Only the final record lets the
application start, so a run that was killed is simply run again.
"""

import contextlib
import datetime as dt
import functools
import time
from collections.abc import Callable, Collection

import attrs
import sqlalchemy as sa

from pragmatic_ddd._loggers import get_logger
from pragmatic_ddd.application.outbox.destination.identity import Destination
from pragmatic_ddd.errors import ConfigurationError, OutboxSchemaError, OutboxStoreError
from pragmatic_ddd_app.administration import Administration
from pragmatic_ddd_app.doctor.destination_checks import own_destination
from pragmatic_ddd_app.migration.adoption import broker_positions
from pragmatic_ddd_app.migration.broker_backlog import BrokerBacklog
from pragmatic_ddd_app.migration.former_routes import first_missing_send, read_former_routes
from pragmatic_ddd_app.migration.heartbeats import read_heartbeats, time_until_quiet
from pragmatic_ddd_app.migration.job_subscriptions import record_jobs
from pragmatic_ddd_app.migration.lost_topics import check_topics_are_named
from pragmatic_ddd_app.migration.saga_records import (
    check_rows_are_visible,
    check_sagas_are_known,
    known_sagas,
    record_page,
)
from pragmatic_ddd_app.positions.readers import topic_readers
from pragmatic_ddd_app.registry.subscriptions import Subscriptions
from pragmatic_ddd_app.wiring.format_record import STORED_FORMAT, FormatRecord
from pragmatic_ddd_app.wiring.outbox import Wiring
from pragmatic_ddd_sqlalchemy.backends.selection import transactions_of
from pragmatic_ddd_sqlalchemy.deliveries.orphans import damaged_queues, requeue_orphans
from pragmatic_ddd_sqlalchemy.deliveries.positions import PositionRows
from pragmatic_ddd_sqlalchemy.errors import is_changed_table, is_unique_violation, translated
from pragmatic_ddd_sqlalchemy.statements.table_access import has_tables
from pragmatic_ddd_sqlalchemy.statements.table_sql import database_time
from pragmatic_ddd_sqlalchemy.store.destination import DestinationRow
from pragmatic_ddd_sqlalchemy.store.destination_timer import DestinationTimer
from pragmatic_ddd_sqlalchemy.tables import outbox_destination_table
from pragmatic_ddd_sqlalchemy.upgrade import LiveTables, Statement, upgrade_statements

_logger = get_logger(__name__)

_POLL_SECONDS = 0.5
_OTHER_SETTINGS = (
    "If this database is a copy of another environment's, or if that broker is gone, pass "
    "--skip-broker (skip_broker=True in Python). Otherwise, migrate with the broker, the topic and "
    "the group that the service has used. Then change them with `pragmatic-ddd move-outbox`"
)
_WIRED_BY_HAND = "Run `pragmatic-ddd move-outbox` first, and then migrate again"


@attrs.define(eq=False)
class Migration:
    """One run of the migration; see ``Application.migrate``."""

    wiring: Wiring
    subscriptions: Subscriptions
    drop_topics: Collection[str]
    skip_broker: bool
    _record: FormatRecord = attrs.field(init=False)

    def __attrs_post_init__(self) -> None:
        self._record = FormatRecord(self.wiring, self.subscriptions.durable.group)

    def run(self) -> None:
        """Run the steps that the database needs."""
        with contextlib.closing(self.wiring.store):
            if problems := self._transaction(self._record.restore_problems):
                raise OutboxSchemaError([str(problem) for problem in problems])
            self._wait_until_stopped()
            if not self._is_needed():
                self._change_tables()
                self._record_format()
                return
            destination = self._transaction(self._check)
            self._change_tables()
            self._requeue_orphans()  # before the backlog adds later deliveries
            self._insert(functools.partial(self._record_destination, destination))
            self._transaction(functools.partial(record_jobs, self.subscriptions.durable))
            self._transaction(self._record_topics)
            self._record_sagas()
            backlog = self._receive_backlog()
            if not self.skip_broker:
                self._adopt_positions()
            self._record_format()
            if backlog is not None:
                # Only now, because a repeated run would read a topic without a position again.
                backlog.unsubscribe()

    def _wait_until_stopped(self) -> None:
        read = functools.partial(read_heartbeats, self.wiring, self.subscriptions.durable.group)
        first = self._transaction(read)
        now = self._transaction(functools.partial(database_time, table=self.wiring.store.table))
        seconds = time_until_quiet(first, now).total_seconds()
        if seconds <= 0 or self._is_done():
            return
        _logger.info("waiting %.0f seconds, to make sure that the service has stopped", seconds)
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline:
            time.sleep(_POLL_SECONDS)
            latest = self._transaction(read)
            if self._is_done():  # by another run, after which the service may have started
                return
            for name, earlier in first.items():
                if latest.get(name, earlier) > earlier:
                    problem = (
                        f"the service is still running, because {name} has just advanced: stop all "
                        "its processes, and migrate again. Nothing was changed"
                    )
                    raise ConfigurationError([problem])

    def _check(self, connection: sa.Connection) -> Destination:
        """Refuse while the earlier release can still start. Return the outbox's destination."""
        own = own_destination(self.wiring, self.subscriptions)
        outbox = self.wiring.store.table
        names = {subscription.name for subscription in self.subscriptions.declared}
        # The timer is read first, because another run records the destination when it replaces it.
        former = DestinationTimer(outbox).destination(connection, own, names)
        row = DestinationRow(outbox)
        recorded = row.read(connection) if has_tables([row.table], connection) else None
        destination = recorded or former or own
        if destination != own and not self.skip_broker:
            fix = _OTHER_SETTINGS if destination.group is not None else _WIRED_BY_HAND
            problem = f"the outbox sends to {destination}, but this process would send to {own}"
            raise ConfigurationError([f"{problem}. {fix}"])
        check_topics_are_named(connection, self.wiring, self.subscriptions, self.drop_topics)
        sagas = known_sagas(self.subscriptions, connection)
        check_sagas_are_known(sagas, self.subscriptions, connection)
        check_rows_are_visible(sagas, connection)
        return destination

    def _change_tables(self) -> None:
        outbox = self.wiring.store.table
        defined = [
            *Administration(self.wiring, self.subscriptions).tables(),
            outbox_destination_table(outbox.metadata, outbox.schema),
        ]
        for table in {table.fullname: table for table in defined}.values():
            self._change_table(table)

    def _change_table(self, table: sa.Table) -> None:
        def missing(connection: sa.Connection) -> list[Statement]:
            live = LiveTables.read(connection, [table])
            return list(upgrade_statements([table], live, connection.dialect))

        def execute(statement: Statement, connection: sa.Connection) -> None:
            connection.execute(statement)

        statements = self._transaction(missing)
        while statements:
            try:
                self._transaction(functools.partial(execute, statements[0]))
            except OutboxStoreError:
                remaining = self._transaction(missing)
                if len(remaining) >= len(statements):  # otherwise, another run has executed it
                    raise
                statements = remaining
            else:
                statements = statements[1:]

    def _requeue_orphans(self) -> None:
        tables = self.subscriptions.durable.tables
        for queue in self._transaction(functools.partial(damaged_queues, tables)):
            self._transaction(functools.partial(requeue_orphans, tables, queue))

    def _record_destination(self, destination: Destination, connection: sa.Connection) -> None:
        row = DestinationRow(self.wiring.store.table)
        if row.read(connection) is None:
            row.insert(connection, destination)
        DestinationTimer(self.wiring.store.table).fence(connection)

    def _record_topics(self, connection: sa.Connection) -> None:
        """Record the outbox's events, so that the next commit does not decide their topic.

        An aggregate type on two topics is left for the start to reject, because only its present
        settings lead to the broker's backlog.
        """
        check = self.wiring.topic_check
        if check is None:
            return
        columns = self.wiring.store.table.c
        pairs = sa.select(columns.aggregate_type, columns.event_type).distinct()
        versioned = connection.execute(pairs.where(columns.aggregate_version.is_not(None)))
        routes = check.routes_of((row.aggregate_type, row.event_type) for row in versioned)
        check.rows.add(connection, routes - check.rows.read(connection))

    def _record_sagas(self) -> None:
        for saga in self._transaction(functools.partial(known_sagas, self.subscriptions)):
            record = functools.partial(record_page, self.wiring.timers, saga)
            last_id = self._transaction(functools.partial(record, None))
            while last_id is not None:
                last_id = self._transaction(functools.partial(record, last_id))

    def _receive_backlog(self) -> BrokerBacklog | None:
        """Store what the broker still has, and return its backlog if it was contacted."""
        wiring = self.wiring
        subscriptions = self.subscriptions
        if not wiring.messaging.has_broker or not self._is_needed():
            return None
        routes = self._transaction(
            functools.partial(read_former_routes, wiring=wiring, subscriptions=subscriptions)
        )

        def missing_since(connection: sa.Connection) -> dt.datetime | None:
            return first_missing_send(connection, wiring, subscriptions.durable.group, routes)

        backlog = None
        if routes.own and not self.skip_broker:
            backlog = BrokerBacklog(wiring, subscriptions, routes)
            backlog.receive(lambda: self._transaction(missing_since) is not None)
        if (since := self._transaction(missing_since)) is not None:
            _logger.warning(
                "own events that were sent after the last worker had stopped have not arrived from "
                "the broker: if the subscribers need them, run `pragmatic-ddd resend --since %s` "
                "before you start the service",
                since.isoformat(timespec="seconds"),
            )
        return backlog

    def _adopt_positions(self) -> None:
        rows = PositionRows(self.subscriptions.durable.tables, self.subscriptions.durable.group)
        manager = self.wiring.messaging.inspected
        readers = topic_readers(self.subscriptions)
        for topic, positions in broker_positions(manager, self.subscriptions):
            add = functools.partial(rows.add_topic, topic=topic, positions=positions)
            self._insert(functools.partial(add, readers=readers[topic]))

    def _record_format(self) -> None:
        wiring = self.wiring
        # Otherwise, the command could succeed although the service does not start.
        for table in wiring.tables(wiring.roles) + self.subscriptions.tables(wiring.roles):
            wiring.store.validate_schema(table)
        self._insert(self._record.write)
        _logger.info("the outbox and its subscribers have stored format %d", STORED_FORMAT)

    def _is_done(self) -> bool:
        return self._transaction(self._record.exists)

    def _is_needed(self) -> bool:
        return self._transaction(self._record.needs_migration)

    def _insert[T](self, work: Callable[[sa.Connection], T]) -> T:
        try:
            return self._transaction(work)
        except OutboxStoreError as error:
            if not is_unique_violation(error.__cause__):
                raise
        return self._transaction(work)  # it now finds the row of the other run

    def _transaction[T](self, work: Callable[[sa.Connection], T]) -> T:
        """The store's own transactions have time limits, and need the outbox table."""

        def run(engine: sa.Engine) -> T:
            with translated(), engine.begin() as connection:
                transactions_of(connection.dialect).take_write_lock(connection, None)
                return work(connection)

        while True:
            try:
                return self.wiring.store.internals.transactions.pool.run(run)
            except OutboxStoreError as error:
                if not is_changed_table(error.__cause__):  # by another run of the migration
                    raise
