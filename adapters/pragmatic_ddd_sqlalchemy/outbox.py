"""The outbox of an application on SQLAlchemy: attach it once, and commits store their events.

    outbox = SqlAlchemyOutbox(store=store, encoding=EventEncoding(serializer=serializer))
    outbox.attach(sessions)                      # a sessionmaker or an async_sessionmaker

    with sessions.begin() as session:            # a plain session, nothing else to call
        session.get_one(Order, order_id).pay()

Whatever the session does, an outbox row exists if and only if its transaction was committed:

    savepoint rolled back   what was raised inside it is gone
    rollback                loaded aggregates drop their events with their changes; new ones keep
                            both, and may be added again
    expunge, close          a change that was not flushed leaves with its events; one that was
                            flushed is stored with them, or rolled back
    expire, refresh         a change that was not flushed is given up, and its events with it;
                            so where populate_existing() overwrites one, with autoflush off
    delete                  is a change: its events carry the version after the last one
    merge                   carries the events to the copy; refused where it cannot
    bulk_save_objects       refused for aggregates with events, which it would lose

A two-phase session, AUTOCOMMIT, and an aggregate on another engine than the outbox are refused
before anything is written: aggregate and events would be two facts. So is, for the same reason,
a commit of the connection that leaves out the session which has written on it.

A session without an outbox, or a COMMIT sent as SQL, commits aggregates without their events.
Both log a warning, or raise with ``strict=True``.
"""

from collections.abc import Callable
from typing import Any, Protocol

import attrs
import sqlalchemy as sa
from attrs.validators import optional
from sqlalchemy.orm import Session, sessionmaker

from pragmatic_ddd.application.arguments import implements, of_type, safe_repr
from pragmatic_ddd.application.outbox.encoding import EventEncoding
from pragmatic_ddd.application.outbox.unit_of_work import OutboxRecorder
from pragmatic_ddd.errors import ConfigurationError, UnitOfWorkError
from pragmatic_ddd.ports import OutboxMessage
from pragmatic_ddd_sqlalchemy.connections.engine import (
    commits_each_statement,
    refuse_other_database,
    refuse_unsafe,
)
from pragmatic_ddd_sqlalchemy.connections.rollbacks import watch_errors
from pragmatic_ddd_sqlalchemy.dialects.sql import schema_of
from pragmatic_ddd_sqlalchemy.event_places import EventPlaces
from pragmatic_ddd_sqlalchemy.session.commit_checks import (
    register_outbox,
    watch_unattached_sessions,
)
from pragmatic_ddd_sqlalchemy.session.hooks import SessionHook
from pragmatic_ddd_sqlalchemy.session.tracking import OutboxSession
from pragmatic_ddd_sqlalchemy.session.writer import IEagerPath, OutboxWriter
from pragmatic_ddd_sqlalchemy.store.outbox_store import SqlAlchemyOutboxStore

MessageWriter = Callable[[OutboxMessage], object]


def in_session(session: OutboxSession) -> MessageWriter:
    """Return what has messages wait for the session's commit; a savepoint can take them back."""

    def write(message: OutboxMessage) -> None:
        session.outbox_work.record(session, _without_place(message))

    return write


def on_connection(connection: sa.Connection, store: SqlAlchemyOutboxStore) -> MessageWriter:
    """Return what inserts messages at once, in the connection's transaction."""
    watch_errors(connection.dialect)

    def write(message: OutboxMessage) -> None:
        refuse_other_database(connection.engine, store.engine)
        if commits_each_statement(connection):
            raise UnitOfWorkError("the connection is in AUTOCOMMIT: record in a transaction")
        store.store_in(connection, [_without_place(message)])

    return write


def _without_place(message: OutboxMessage) -> OutboxMessage:
    # A version would have the row born owned, which is sound only after a version check.
    return attrs.evolve(message, aggregate_version=None, event_index=0)


class IAsyncSessions(Protocol):
    """What is needed of an ``async_sessionmaker``; its module cannot be had without greenlet."""

    class_: Any  # AsyncSession or a class derived from it
    kw: dict[str, Any]

    def configure(self, **new_kw: object) -> None:
        """Change the arguments that sessions are made with."""


class IAsyncSession(Protocol):
    """What is needed of an ``AsyncSession``."""

    sync_session: Session


@attrs.define(kw_only=True, eq=False)
class SqlAlchemyOutbox:
    """Stores the events of aggregates in the transaction that stores the aggregates.

    Attributes:
        store: The outbox. It has a sync engine of its own, also where sessions are async.
        encoding: How events are encoded.
        eager: Pushes what has been committed; ``None``: everything is the relay's.
        places: Has the messages of some aggregates say which event was before theirs, for
            consumers that look for gaps; ``None``: nobody pays for that.
        strict: Raise ``UnitOfWorkError`` instead of logging a warning when a commit on this
            database would leave out an aggregate's events, as a session without an outbox does.

    Raises:
        ConfigurationError: With ``eager``, the store's engine is one that another thread must
            not share: a SQLite database in memory, or one connection for all.
        TypeError: Something else was given than is asked for.
    """

    store: SqlAlchemyOutboxStore = attrs.field(validator=of_type(SqlAlchemyOutboxStore))
    encoding: EventEncoding = attrs.field(validator=of_type(EventEncoding))
    eager: IEagerPath | None = attrs.field(default=None, validator=optional(implements(IEagerPath)))
    places: EventPlaces | None = attrs.field(default=None, validator=optional(of_type(EventPlaces)))
    strict: bool = attrs.field(default=False, validator=of_type(bool))

    def __attrs_post_init__(self) -> None:
        if self.eager is not None:
            refuse_unsafe(self.store.engine)
            _check_same_table(self.store, getattr(self.eager, "store", None))
        register_outbox(self.store.engine, strict=self.strict)
        watch_unattached_sessions()

    def attach(self, sessions: sessionmaker[Any] | IAsyncSessions) -> None:
        """Hook the sessions that a sessionmaker makes from now on.

        Sessions bound to a connection (a test that rolls everything back, say) store events
        like any other, but leave them to the relay: they do not know whether, or when, the
        connection's transaction is committed.

        Raises:
            UnitOfWorkError: It has an outbox already.
            TypeError: It is no sessionmaker.
        """
        if isinstance(sessions, sessionmaker):
            sessions.class_ = self._hooked(sessions.class_)
        elif hasattr(getattr(sessions, "class_", None), "sync_session_class"):
            self._attach_async(sessions)
        else:
            raise TypeError(
                f"{safe_repr(sessions)}: attach the outbox to a sessionmaker or an async_sessionmaker"
            )
        # Its URL may differ from the store's, for example behind a connection pooler.
        bind = sessions.kw.get("bind")
        engine = getattr(bind, "sync_engine", bind)
        if isinstance(engine, sa.Engine):
            register_outbox(engine, strict=self.strict)

    def recorder(self, target: Session | IAsyncSession | sa.Connection) -> OutboxRecorder:
        """Return what records events in the transaction of a session or a connection.

        In a session they wait for its commit, and go with a savepoint that is rolled back. On
        a connection each is inserted at once.

        Raises:
            UnitOfWorkError: The session was not made by a sessionmaker of this outbox.
            TypeError: It is neither.
        """
        if isinstance(target, sa.Connection):
            return OutboxRecorder(encoding=self.encoding, write=on_connection(target, self.store))
        session = getattr(target, "sync_session", target)
        if not isinstance(session, Session):
            raise TypeError(f"{safe_repr(target)}: record in a session or on a (sync) connection")
        if not isinstance(session, OutboxSession) or session.outbox is not self:
            raise UnitOfWorkError("this outbox is not attached to the session's sessionmaker")
        return OutboxRecorder(encoding=self.encoding, write=in_session(session))

    def _attach_async(self, sessions: IAsyncSessions) -> None:
        inner = sessions.kw.get("sync_session_class") or sessions.class_.sync_session_class
        if isinstance(inner, sessionmaker):
            self.attach(inner)
        else:
            sessions.configure(sync_session_class=self._hooked(inner))

    def _hooked(self, session_class: type[Session]) -> type[OutboxSession]:
        """Return a class of its own: nobody else's sessions are hooked with it."""
        if issubclass(session_class, OutboxSession):
            raise UnitOfWorkError("an outbox is attached to this sessionmaker already")
        bases = (OutboxSession, session_class)
        hooked = type(session_class.__name__, bases, {"outbox": self})
        writer = OutboxWriter(
            store=self.store, encoding=self.encoding, eager=self.eager, places=self.places
        )
        SessionHook(writer).listen_to(hooked)
        return hooked


def _check_same_table(store: SqlAlchemyOutboxStore, of_eager: object) -> None:
    """Reject an eager publisher that would record its results in another table."""
    if not isinstance(of_eager, SqlAlchemyOutboxStore):
        return
    schemas = [
        # The default schema is unknown until the engine has connected.
        schema_of(one.table, one.engine) or getattr(one.engine.dialect, "default_schema_name", None)
        for one in (store, of_eager)
    ]
    if store.table.name != of_eager.table.name or (all(schemas) and schemas[0] != schemas[1]):
        problem = (
            f"the outbox writes to {store.table.name} in schema {schemas[0]}, but the store of its "
            f"eager publisher uses {of_eager.table.name} in schema {schemas[1]}: create an "
            "EagerOutboxPublisher for each store"
        )
        raise ConfigurationError([problem])
