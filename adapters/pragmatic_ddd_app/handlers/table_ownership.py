"""Rejects the rows that a rebuild would delete without recreating them, or would fail to delete.

It sees only the statements on the application's engine, inside a handler. It checks textual SQL
only for a read model that selects a schema with SQL.
"""

import re
from collections.abc import Callable, Mapping, Sequence
from contextvars import Context, ContextVar

import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd.application.diagnosis import Problem
from pragmatic_ddd.errors import SubscriptionError
from pragmatic_ddd_app.declarations.subscription import Subscription
from pragmatic_ddd_app.handlers.delivery_transaction import Deliveries, Events
from pragmatic_ddd_app.wiring.outbox import Wiring
from pragmatic_ddd_sqlalchemy.instrumentation.listeners import add_listener
from pragmatic_ddd_sqlalchemy.read_models.definition import ReadModel
from pragmatic_ddd_sqlalchemy.read_models.emptying import IS_EMPTYING
from pragmatic_ddd_sqlalchemy.read_models.table_names import TableName
from pragmatic_ddd_sqlalchemy.session.structure.children import registry_mappers
from pragmatic_ddd_sqlalchemy.store.inserts import TableLocation

_SHARED_TABLE_FIX = (
    "give the read model a table of its own; list the other classes too only if it has written all "
    "their rows"
)
_OTHER_SCHEMA_FIX = (
    "use one table with a column for the tenant, or declare it with @app.subscriber under the same "
    "name"
)
_SELECTS_SCHEMA = re.compile(
    r"\s*(SET\s+(LOCAL\s+|SESSION\s+)?(search_path|SCHEMA)\b|USE\s"
    r"|SELECT\s+set_config\(\s*'search_path')",
    re.IGNORECASE,
)
_WRITES_TO = r"\b(INTO|UPDATE|DELETE\s+FROM)\s+[`\"]?{}(?![`\"]?[\w.])"


def shared_table_problems(declared: Sequence[Subscription]) -> list[Problem]:
    """Return each table that a read model shares with another class, with its fix."""
    names = {handler.name for handler in declared if handler.tables}
    return [
        Problem(problem, _SHARED_TABLE_FIX)
        for name in sorted(names)
        for problem in shared_tables(name, declared)
    ]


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
        self._allowed: set[tuple[str, TableName]] = set()
        self._tables = {
            model.name: [TableLocation(wiring.store.engine, table) for table in model.tables]
            for model in models
        }
        self._selecting: set[str] = set()  # the read models that have selected a schema with SQL
        self._rebuilt_schemas: dict[TableLocation, str | None] = {}

    def watch(
        self,
        subscriber: str,
        call: Callable[[Events, Deliveries], None],
        events: Events,
        deliveries: Deliveries,
    ) -> None:
        """Call a subscriber's handler; see ``DurableHandler.call``."""
        token = _running.set((self, subscriber))
        try:
            call(events, deliveries)
        finally:
            _running.reset(token)

    def check_write(self, subscriber: str, changed: TableName, connection: sa.Connection) -> None:
        """Reject a subscriber's change of a read model's table, or a read model's of a namesake."""
        if (subscriber, changed) in self._allowed:  # resolving a schema can cost a statement
            return
        namesakes = {
            table: name for table, name in self._owners.items() if table.name == changed.name
        }
        owners = {name for table, name in namesakes.items() if changed.matches(table, connection)}
        if owners and subscriber not in owners:
            raise SubscriptionError(
                f"subscriber {subscriber!r} writes to table {changed} of read model "
                f"{min(owners)!r}, so a rebuild would lose that change permanently: give the "
                "subscriber a table of its own, or handle its events in the read model"
            )
        if not owners and subscriber in namesakes.values():
            raise _other_schema_error(subscriber, changed)
        self._allowed.add((subscriber, changed))

    def check_sql(self, subscriber: str, sql: str, connection: sa.Connection) -> None:
        """Reject a read model's write that ``search_path`` or ``USE`` leads to a namesake."""
        if subscriber not in self._tables:
            return
        if _SELECTS_SCHEMA.match(sql):
            self._selecting.add(subscriber)
        elif subscriber in self._selecting:
            for location in self._tables[subscriber]:
                if re.search(_WRITES_TO.format(re.escape(location.table.name)), sql, re.IGNORECASE):
                    self._check_schema(subscriber, location, connection)

    def _check_schema(
        self, subscriber: str, location: TableLocation, connection: sa.Connection
    ) -> None:
        if location not in self._rebuilt_schemas:
            # In the handler's context, a listener of the engine could select the tenant again.
            self._rebuilt_schemas[location] = Context().run(location.resolve_for_store)
        rebuilt = self._rebuilt_schemas[location]
        # If the table is missing, the load of past events reports that, and applies none twice.
        if rebuilt is not None and (written := location.resolve(connection)) not in (None, rebuilt):
            raise _other_schema_error(subscriber, TableName(written, location.table.name))


def _other_schema_error(read_model: str, changed: TableName) -> SubscriptionError:
    return SubscriptionError(
        f"read model {read_model!r} writes to {changed}, but a rebuild empties its tables only in "
        f"their declared schema, and would apply events twice: {_OTHER_SCHEMA_FIX}"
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
    if running is None or IS_EMPTYING in execution_options:
        return
    table = statement.table if isinstance(statement, sa.UpdateBase) else None
    if isinstance(table, sa.TableClause):
        ownership, subscriber = running
        ownership.check_write(subscriber, TableName.of(table, execution_options), connection)


def _check_sql(connection: sa.Connection, _cursor: object, sql: str, *_: object) -> None:
    running = _running.get()
    if running is not None:
        ownership, subscriber = running
        ownership.check_sql(subscriber, sql, connection)
