"""Intercepts the ORM's INSERT, UPDATE and DELETE statements, in every session.

A ``do_orm_execute`` listener would slow every query down and, in SQLAlchemy 2.0, break one that
combines ``yield_per`` with ``selectinload``. An override of ``execute`` would miss the first
statement of a plain session, which gets its outbox only when it connects.
"""

from collections.abc import Callable, Mapping
from typing import Any, Literal

import attrs
import sqlalchemy as sa
from sqlalchemy.orm import Mapper, Session
from sqlalchemy.sql.base import CompileState

from pragmatic_ddd_sqlalchemy.instrumentation.methods import wrap_method

StatementKind = Literal["insert", "update", "delete", "orm_from_statement"]

# The execution option with which a statement may bypass invariants.
SKIP_INVARIANTS = "pragmatic_ddd_skip_invariants"


@attrs.define(eq=False)
class BulkStatement:
    """A statement on a mapped class, before its autoflush. A callback may replace its parts.

    Attributes:
        session: The session that runs it.
        mapper: The class that it writes.
        statement: The statement, which may be a lambda statement or a ``from_statement``.
        parameters: Its parameters: none, one mapping, or a list of rows.
        options: The execution options of the call, which override those of the statement.
    """

    session: Session
    mapper: Mapper[Any]
    statement: Any  # Any: the kinds of statement share no public class
    parameters: object
    options: Mapping[str, object]

    def option(self, name: str, default: object = None) -> object:
        """Return the value of an execution option."""
        return self.options.get(name, self.statement.get_execution_options().get(name, default))


def intercept(kind: StatementKind, callback: Callable[[BulkStatement], None]) -> None:
    """Permanently call a function before each statement of a kind. The latest runs first."""

    def prepare(  # noqa: PLR0917  # the signature is SQLAlchemy's
        proceed: Callable[..., object],
        session: Session,
        statement: object,
        parameters: object,
        options: Mapping[str, object],
        bind_arguments: object,
        is_pre_event: bool,  # noqa: FBT001  # as above
    ) -> object:
        # With do_orm_execute listeners, SQLAlchemy calls this both before and after them.
        if not is_pre_event and (mapper := _written_mapper(statement)) is not None:
            bulk = BulkStatement(session, mapper, statement, parameters, options)
            callback(bulk)
            statement = bulk.statement
            options = sa.util.immutabledict(bulk.options)
        return proceed(session, statement, parameters, options, bind_arguments, is_pre_event)

    wrap_method(CompileState.plugins["orm", kind], "orm_pre_session_exec", prepare)


def _written_mapper(statement: object) -> Mapper[Any] | None:
    """Return ``None`` for a query, and for a statement on a ``Table``."""
    table = getattr(getattr(statement, "element", statement), "table", None)
    entity = sa.inspect(getattr(table, "entity_namespace", None), raiseerr=False)
    return getattr(entity, "mapper", None)
