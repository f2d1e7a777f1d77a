"""Warns of rows that a rebuild would delete without recreating them, or would fail to delete.

It sees only the statements that SQLAlchemy builds on the application's engine, inside a handler, so
it misses textual SQL.
"""

import re
from collections.abc import Callable, Mapping, Sequence
from contextvars import ContextVar

import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd._misuse import MisuseLog
from pragmatic_ddd_app.declarations.subscription import Subscription
from pragmatic_ddd_app.handlers.delivery_transaction import Deliveries, Events
from pragmatic_ddd_app.wiring.outbox import Wiring
from pragmatic_ddd_sqlalchemy.instrumentation.listeners import add_listener
from pragmatic_ddd_sqlalchemy.read_models.definition import ReadModel
from pragmatic_ddd_sqlalchemy.read_models.table_names import TableName
from pragmatic_ddd_sqlalchemy.session.structure.children import registry_mappers

_misuse = MisuseLog(__name__)

SHARED_TABLE_FIX = (
    "give the read model a table of its own; list the other classes too only if it has written all "
    "their rows"
)
_SELECTS_SCHEMA = re.compile(
    r"\s*(SET\s+(LOCAL\s+|SESSION\s+)?(search_path|SCHEMA)\b|USE\s"
    r"|SELECT\s+set_config\(\s*'search_path')",
    re.IGNORECASE,
)


def shared_tables(name: str, declared: Sequence[Subscription]) -> list[str]:
    """Describe each table of a read model's classes that also holds a class that is not listed."""
    listed = {mapper for handler in declared if handler.name == name for mapper in handler.mappers}
    tables = {table for mapper in listed for table in mapper.tables}
    others = {other for mapper in listed for other in registry_mappers(mapper)} - listed
    problems = []
    for table in sorted(tables, key=str):
        sharing = [other for other in others if table in other.tables and _can_have_rows(other)]
        if sharing:
            classes = ", ".join(sorted(other.class_.__name__ for other in sharing))
            problems.append(
                f"table {table} also holds the rows of {classes}, which read model {name!r} does "
                "not list, but a rebuild would delete"
            )
    return problems


def _can_have_rows(mapper: orm.Mapper[object]) -> bool:
    """A base class without a polymorphic identity has only the rows of its subclasses."""
    return mapper.polymorphic_on is None or mapper.polymorphic_identity is not None


def listen_for_statements(engine: sa.Engine) -> None:
    """Listen on the engine, because a handler may also open a session of its own. Idempotent."""
    add_listener(engine, "before_execute", _check_statement)
    add_listener(engine, "before_cursor_execute", _check_sql)


class TableOwnership:
    """Watches the statements of handlers on the application's engine. Thread-safe."""

    def __init__(self, wiring: Wiring, models: Sequence[ReadModel]) -> None:
        options = wiring.store.engine.get_execution_options()
        self._owners = {
            TableName.of(table, options): model.name for model in models for table in model.tables
        }
        self._checked: set[tuple[str, TableName]] = set()
        self._misuse = _misuse.scoped()

    def watch(
        self,
        subscriber: str,
        call: Callable[[Events, Deliveries], None],
        events: Events,
        deliveries: Deliveries,
    ) -> None:
        """Call a subscriber's handler; see ``DurableHandler.call``."""
        if subscriber in self._owners.values():
            self._check_origins(subscriber, deliveries)
        token = _running.set((self, subscriber))
        try:
            call(events, deliveries)
        finally:
            _running.reset(token)

    def check_write(self, subscriber: str, changed: TableName, connection: sa.Connection) -> None:
        """Warn if a subscriber changes a read model's table, or a read model changes a namesake."""
        if (subscriber, changed) in self._checked:  # resolving a schema can cost a statement
            return
        namesakes = {
            table: name for table, name in self._owners.items() if table.name == changed.name
        }
        owners = {name for table, name in namesakes.items() if changed.matches(table, connection)}
        self._checked.add((subscriber, changed))
        if subscriber in owners:
            return
        if subscriber in namesakes.values():
            self._report_other_schema(subscriber, f"writes to {changed}")
            return
        for owner in owners:
            self._misuse.once("read-model-table-written", subscriber, owner).warn(
                "subscriber %r writes to table %s of read model %r, so a rebuild would lose "
                "those changes permanently: give the subscriber a table of its own, or handle "
                "its events in the read model",
                subscriber,
                changed,
                owner,
            )

    def check_sql(self, subscriber: str, sql: str) -> None:
        """Warn if a read model selects the schema of its tables itself."""
        own_tables = [table for table, name in self._owners.items() if name == subscriber]
        if any(table.schema is None for table in own_tables):
            self._report_other_schema(subscriber, f"selects a schema with {sql[:200]!r}")

    def _check_origins(self, read_model: str, deliveries: Deliveries) -> None:
        for delivery in deliveries:
            message = delivery.message
            # Only the outbox gives a message an aggregate type.
            if not message.aggregate_type:
                self._misuse.once("read-model-without-history", read_model).warn(
                    "read model %r handles %s, which was published without the outbox. It is not "
                    "in the history, so a rebuild would lose its effect permanently: raise such "
                    "events in a transaction",
                    read_model,
                    message.event_type,
                )

    def _report_other_schema(self, subscriber: str, action: str) -> None:
        self._misuse.once("read-model-other-schema", subscriber).warn(
            "read model %r %s, but a rebuild empties its tables only in their declared schema, "
            "and would apply events twice in any other: do not rebuild it. Use one table with "
            "a column for the tenant, or declare it with @app.subscriber under the same name",
            subscriber,
            action,
        )


_running: ContextVar[tuple[TableOwnership, str] | None] = ContextVar("table_writer", default=None)


def _check_statement(
    connection: sa.Connection,
    statement: object,
    _multiparams: object,
    _params: object,
    execution_options: Mapping[str, object],
) -> None:
    running = _running.get()
    table = statement.table if isinstance(statement, sa.UpdateBase) else None
    if running is not None and isinstance(table, sa.TableClause):
        ownership, subscriber = running
        ownership.check_write(subscriber, TableName.of(table, execution_options), connection)


def _check_sql(_connection: sa.Connection, _cursor: object, sql: str, *_: object) -> None:
    running = _running.get()
    if running is not None and _SELECTS_SCHEMA.match(sql):
        ownership, subscriber = running
        ownership.check_sql(subscriber, sql)
