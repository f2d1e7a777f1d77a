"""Read-model projections: views stored as table rows with their aggregate's version.

A view is written only if it is newer than the stored one::

    summaries = SqlAlchemyProjectionMaterializer(OrderSummary, order_summary, session)
    summaries.materialize(OrderSummary(order_id="o1", total=5), version=order.version)
"""

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, cast

import attrs
import sqlalchemy as sa
from sqlalchemy.exc import IntegrityError
from sqlalchemy.orm import Session, sessionmaker

from pragmatic_ddd.application.inputs.arguments import check_count, check_type, of_type, safe_repr
from pragmatic_ddd.domain import AggregateRoot
from pragmatic_ddd_sqlalchemy.backends.connection_options import READ_ONLY
from pragmatic_ddd_sqlalchemy.backends.selection import transactions_of
from pragmatic_ddd_sqlalchemy.connections.replication import (
    replication_barrier,
)
from pragmatic_ddd_sqlalchemy.errors import conflicts_translated, translated
from pragmatic_ddd_sqlalchemy.primitives.event_loops import can_await
from pragmatic_ddd_sqlalchemy.repository import Repository
from pragmatic_ddd_sqlalchemy.session.structure.keys import key_value

if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncSession


@attrs.frozen(eq=False)
class SqlAlchemyProjectionMaterializer[ViewT: attrs.AttrsInstance]:
    """Writes and removes the views in one table, and tracks their versions.

    It is also the table's ``IReadModelVersionResolver``. On PostgreSQL, keep the default isolation
    level, READ COMMITTED. At higher levels, a concurrent insert of the same view causes an error.
    At REPEATABLE READ, MariaDB 11.6.2 and later raise ``ConcurrencyError`` for a concurrent write.

    Attributes:
        view_type: An attrs class. Each field needs a column of the same name.
        table: A table with a version column and a single-column primary key for the aggregate id.
        session: The session or connection whose transaction is used.
        version_column: The name of the version column.

    Raises:
        TypeError: An argument has the wrong type.
        ValueError: A column is missing, or the primary key is not a single column with a matching
            field.
    """

    view_type: type[ViewT] = attrs.field()
    table: sa.Table = attrs.field(validator=of_type(sa.Table))
    session: Session | sa.Connection = attrs.field()
    version_column: str = attrs.field(default="version", kw_only=True, validator=of_type(str))

    @view_type.validator
    def _check_view_type(self, _: object, value: object) -> None:
        if not isinstance(value, type) or not attrs.has(value):
            raise TypeError(f"view_type must be an attrs class, got {safe_repr(value)}")

    @session.validator
    def _check_session(self, _: object, value: object) -> None:
        if hasattr(value, "sync_session"):
            raise TypeError("session is async: use pragmatic_ddd_app.AsyncProjectionMaterializer")
        if not isinstance(value, sa.Connection):
            check_type("session", value, Session)

    def __attrs_post_init__(self) -> None:
        if len(self.table.primary_key) != 1:
            raise ValueError(
                f"table {self.table.fullname} must have a single-column primary key, got "
                f"{len(self.table.primary_key)} columns"
            )
        names = {field.name for field in attrs.fields(self.view_type)}
        if self._key.key not in names:
            raise ValueError(
                f"view_type {safe_repr(self.view_type)} has no field for {self._key.key}, the key "
                f"of table {self.table.fullname}"
            )
        missing = {*names, self.version_column} - set(self.table.c.keys())
        if missing:
            raise ValueError(
                f"table {self.table.fullname} has no column for {', '.join(sorted(missing))}"
            )

    def materialize(self, view: ViewT, *, version: int) -> bool:
        check_type("view", view, self.view_type)
        check_count("version", version)
        values = attrs.asdict(view, recurse=False) | {self.version_column: version}
        aggregate_id = key_value(self._key, values[self._key.key], self.session)
        values[self._key.key] = aggregate_id
        with translated(), conflicts_translated():
            if self._version_of(aggregate_id) is None and self._insert(values):
                return True
            if self._update(aggregate_id, values):
                return True
            self._wait_for_standby_at_commit(aggregate_id)
            return False

    def remove(self, aggregate_id: object) -> bool:
        with translated(), conflicts_translated():
            return self._changes(sa.delete(self.table).where(self._has_key(aggregate_id)))

    def version_of(self, aggregate_id: object) -> int | None:
        with translated(), conflicts_translated():
            return self._version_of(aggregate_id)

    @property
    def _key(self) -> sa.Column[Any]:
        [key] = self.table.primary_key
        return key

    @property
    def _version(self) -> sa.Column[Any]:
        return self.table.c[self.version_column]

    def _has_key(self, aggregate_id: object) -> sa.ColumnElement[bool]:
        try:
            return self._key == key_value(self._key, aggregate_id, self.session)
        except ValueError:
            return sa.false()

    def _version_of(self, aggregate_id: object, *, now: bool = False) -> int | None:
        statement = sa.select(self._version).where(self._has_key(aggregate_id))
        found: int | None = self.session.scalar(statement.with_for_update() if now else statement)
        return found

    def _insert(self, values: dict[str, Any]) -> bool:
        """Insert a row. Return ``False`` if another transaction has just inserted it."""
        try:
            with self.session.begin_nested():
                self.session.execute(sa.insert(self.table).values(values))
        except IntegrityError:
            # A locking read also sees rows committed after this transaction's snapshot.
            if self._version_of(values[self._key.key], now=True) is None:
                raise
            return False
        return True

    def _update(self, aggregate_id: object, values: dict[str, Any]) -> bool:
        is_older = self._version < values[self.version_column]
        statement = sa.update(self.table).where(self._key == aggregate_id, is_older)
        return self._changes(statement.values(values))

    def _wait_for_standby_at_commit(self, aggregate_id: object) -> None:
        """The caller acknowledges its event because the view is stored, perhaps unreplicated."""
        connection = self.session
        if isinstance(connection, Session):
            connection = connection.connection(bind_arguments={"clause": sa.update(self.table)})
        if transactions_of(connection.dialect).shows_unreplicated_commits:
            query = sa.select(self._key).where(self._key == aggregate_id)
            connection.execute(replication_barrier(query))

    def _changes(self, statement: sa.Update | sa.Delete) -> bool:
        result = cast("sa.CursorResult[Any]", self.session.execute(statement))
        return result.rowcount > 0


@attrs.frozen(eq=False)
class SqlAlchemyAggregateVersionResolver:
    """Reads an aggregate's current version in a separate, short, read-only transaction.

    A reconciler needs the latest committed version and must not lock anything that its repair
    writes. A ``Repository`` is unsuitable because it reads in its session's transaction.

    Attributes:
        aggregate_type: The aggregate class, mapped as ``Repository`` requires.
        sessions: Creates a session, as ``app.session`` or a sessionmaker does. If the sessions are
            async, reconcile through ``pragmatic_ddd_app.run_sync``.

    Raises:
        TypeError: ``aggregate_type`` is not such a class, or ``sessions`` creates no new session.
    """

    aggregate_type: type[AggregateRoot]
    sessions: "Callable[[], Session | AsyncSession]"

    def __attrs_post_init__(self) -> None:
        sessions: Any = self.sessions
        if not callable(sessions):
            check_type("sessions", sessions, sessionmaker)
        session: Any = sessions()  # it does not connect
        if session is sessions():  # as from a scoped_session; current_version would close it
            raise TypeError("sessions must be a function that creates a new session each time")
        Repository(self.aggregate_type, getattr(session, "sync_session", session))

    def current_version(self, aggregate_id: object) -> int | None:
        created = self.sessions()
        if not isinstance(created, Session) and not can_await():
            raise RuntimeError(
                "the sessions are async: use await run_sync(reconciler.reconcile, …)"
            )
        with created if isinstance(created, Session) else created.sync_session as session:
            with translated():
                session.connection(execution_options=READ_ONLY)
            return Repository(self.aggregate_type, session).current_version(aggregate_id)
