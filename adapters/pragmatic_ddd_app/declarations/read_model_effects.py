"""Keeps a read model's handler from doing what a rebuild would repeat.

It cannot detect textual SQL, other connections or calls to other systems.
"""

from collections.abc import Mapping, Sequence
from contextvars import ContextVar

import sqlalchemy as sa

from pragmatic_ddd.errors import SubscriptionError
from pragmatic_ddd_sqlalchemy.instrumentation.listeners import add_listener
from pragmatic_ddd_sqlalchemy.read_models.emptying import LISTING_ADVICE
from pragmatic_ddd_sqlalchemy.read_models.table_names import TableName
from pragmatic_ddd_sqlalchemy.tables import DDL

# The tables of the read model whose handler is running, if any.
current_tables: ContextVar[Sequence[sa.Table]] = ContextVar("read_model_tables", default=())


def reject_in_read_model(action: str) -> None:
    """Raise ``SubscriptionError`` if a read model's handler is running."""
    if current_tables.get():
        raise SubscriptionError(
            f"a read model cannot {action}, because a rebuild would repeat that: move it to a "
            "subscriber"
        )


def check_writes(connection: sa.Connection) -> None:
    """Reject the statements with which a read model changes other tables. Idempotent."""
    add_listener(connection, "before_execute", _check_statement)


def _check_statement(
    connection: sa.Connection,
    statement: object,
    _multiparams: object,
    _params: object,
    execution_options: Mapping[str, object],
) -> None:
    table = statement.table if isinstance(statement, sa.UpdateBase) else None
    if not isinstance(table, sa.TableClause) or DDL in getattr(table, "info", ()):
        return
    changed = TableName.of(table, execution_options)
    options = connection.get_execution_options()
    allowed = [TableName.of(listed, options) for listed in current_tables.get()]
    if allowed and not any(changed.matches(name, connection) for name in allowed):
        raise SubscriptionError(
            f"the read model changes table {changed}, but a rebuild would empty only "
            f"{', '.join(map(str, allowed))}: move that change to a subscriber; {LISTING_ADVICE}"
        )
