"""The connection for a transaction's outbox rows.

Events must use the same connection as their aggregates. Any other set-up is rejected, because it
would not be atomic.
"""

from collections.abc import Iterable

import sqlalchemy as sa
from sqlalchemy.exc import UnboundExecutionError
from sqlalchemy.orm import Session

from pragmatic_ddd.errors import UnitOfWorkError
from pragmatic_ddd_sqlalchemy.connections.engine import check_same_database, is_autocommit
from pragmatic_ddd_sqlalchemy.session.state.aliases import State
from pragmatic_ddd_sqlalchemy.session.state.savepoints import FrameStack, OutboxConnection
from pragmatic_ddd_sqlalchemy.store.outbox_store import SqlAlchemyOutboxStore


def outbox_connection(
    session: Session,
    stack: FrameStack,
    states: Iterable[State],
    *,
    store: SqlAlchemyOutboxStore,
    statement: sa.Update,
) -> sa.Connection:
    """Return the connection for the outbox rows, after checking that the aggregates use it too.

    The connection and the checked aggregates are cached on the stack.

    Args:
        session: The session.
        stack: The state of its transaction.
        states: The aggregates with events.
        store: The outbox store.
        statement: A write to the outbox table, which ``get_bind`` uses to choose the bind.

    Raises:
        UnitOfWorkError: Aggregates and events cannot be stored in one transaction.
    """
    bind = _bind(session, store, statement)
    connection = session.connection(bind_arguments={"bind": bind})
    check_same_database(connection.engine, store.engine)
    _check_atomic(session, connection)
    _check_same_connection(session, stack, bind, connection, states)
    outbox = stack.parts[OutboxConnection]
    outbox.is_joined = isinstance(bind, sa.Connection)
    outbox.connection = connection
    outbox.checked.update(states)
    return connection


def _bind(
    session: Session, store: SqlAlchemyOutboxStore, statement: sa.Update
) -> sa.Engine | sa.Connection:
    try:
        return session.get_bind(clause=statement)
    except UnboundExecutionError as error:
        raise UnitOfWorkError(
            f"the session has no bind for the outbox: bind {store.table.fullname} to the same "
            "engine as the aggregates"
        ) from error


def _check_atomic(session: Session, connection: sa.Connection) -> None:
    if session.twophase:
        raise UnitOfWorkError(
            "the outbox does not support two-phase commits, because prepared rows are neither "
            "visible nor rolled back: use a session without twophase=True"
        )
    if is_autocommit(connection):
        raise UnitOfWorkError(
            "the session's connection is in AUTOCOMMIT, so aggregates and their events would not "
            "be stored atomically"
        )


def _check_same_connection(
    session: Session,
    stack: FrameStack,
    bind: sa.Engine | sa.Connection,
    connection: sa.Connection,
    states: Iterable[State],
) -> None:
    for state in states:
        write = stack.write_of(state)
        if write is not None:
            is_other = write.connection is not connection
        elif session.get_bind(mapper=state.mapper) is bind:  # the same bind is the same connection
            is_other = False
        else:
            arguments = {"mapper": state.mapper, "clause": sa.update(state.mapper)}
            is_other = session.connection(bind_arguments=arguments) is not connection
        if is_other:
            raise UnitOfWorkError(
                f"{state.class_.__name__} is stored on a different connection from the outbox: "
                "bind it and the outbox table to the same engine. If the session overrides "
                "get_bind, return the primary for Insert, Update and Delete statements"
            )
