"""The state of an aggregate before the current transaction changed it, for change rules.

Attribute history cannot provide it, because every flush resets the history, and any query may
flush. The state is therefore read from the database: on the session's own connection until its
first flush, and on a second connection afterwards.
"""

import contextlib
from collections.abc import Iterator
from contextvars import ContextVar
from typing import Any, cast

import sqlalchemy as sa
from sqlalchemy.orm import Mapper, Session, attributes, selectinload, undefer

from pragmatic_ddd._plain_text import short_repr
from pragmatic_ddd.application.inputs.arguments import check_type
from pragmatic_ddd.domain import AggregateRoot
from pragmatic_ddd.errors import ConcurrencyError, UnitOfWorkError
from pragmatic_ddd_sqlalchemy.connections.engine import has_single_connection, read_only
from pragmatic_ddd_sqlalchemy.connections.pools import second_connection
from pragmatic_ddd_sqlalchemy.errors import conflicts_translated, translated
from pragmatic_ddd_sqlalchemy.session.consistency.versioning import version_key
from pragmatic_ddd_sqlalchemy.session.lost_events.watcher import HANDLES_EVENTS
from pragmatic_ddd_sqlalchemy.session.state.aliases import Identity, State
from pragmatic_ddd_sqlalchemy.session.state.savepoints import FrameStack
from pragmatic_ddd_sqlalchemy.session.structure.children import (
    Relationship,
    holds_children,
    is_content,
)
from pragmatic_ddd_sqlalchemy.session.structure.hidden_rows import get_even_if_hidden
from pragmatic_ddd_sqlalchemy.session.tracking.session import OutboxSession

_default_session: ContextVar[Session | None] = ContextVar("default_session", default=None)


class StoredStates(dict[Identity, AggregateRoot]):
    """The results of ``stored_state`` in one transaction or joined command."""


def stored_state[AggregateT: AggregateRoot](aggregate: AggregateT) -> AggregateT | None:
    """Return a detached copy of an aggregate as it was before the current transaction.

    Pass this function as ``EntityRule(..., old_of=stored_state)``. A unit of work then reads the
    copy before it runs the registered logic. If the session has already flushed by then, the read
    takes a second connection. The copy is read once per transaction.

    The second connection does not share session variables, such as ``search_path``. If the pool is
    full, a temporary connection is opened. For a command that joins a transaction, the copy
    includes that transaction's earlier changes.

    Compare references to other aggregates by their foreign keys. On an ``AsyncSession``, call this
    function through ``run_sync``.

    Returns:
        A copy for reading only, or ``None`` for a new aggregate. Its columns, children and
        many-to-many collections are loaded, except for write-only and dynamic relationships.

    Raises:
        ConcurrencyError: Another transaction has changed or deleted the aggregate since it was
            loaded.
        OutboxStoreError: The database failed.
        TypeError: ``aggregate`` is not a mapped aggregate.
        UnitOfWorkError: The aggregate is neither in a session with an outbox nor checked by a unit
            of work, or the session has flushed and cannot open a second connection.
    """
    check_type("aggregate", aggregate, AggregateRoot)
    state: State | None = sa.inspect(aggregate, raiseerr=False)
    if state is None:
        raise TypeError(f"aggregate must be mapped, got a {type(aggregate).__qualname__}")
    if state.key is None:
        return None
    session = _default_session.get() if state.session is None else state.session
    if not isinstance(session, OutboxSession):
        raise UnitOfWorkError(
            f"stored_state() needs {_describe(state)} to be in a session with an outbox: load it "
            "in the unit of work that changes it"
        )
    with translated(), conflicts_translated():
        bind = session.get_bind(mapper=state.mapper, clause=sa.update(state.mapper))
        connection = session.connection(bind_arguments={"bind": bind})
        stack = cast("FrameStack", session.outbox_work.stack)  # connection() has begun
        original = session.identity_map.get(state.key, aggregate)  # a dry run checks a copy
        if stack.has_inserted(attributes.instance_state(original)):
            return None
        known = stack.parts[StoredStates]
        if state.key not in known:
            with _before_flush(stack, bind, connection) as unchanged:
                stored = _load(unchanged, state)
            known[state.key] = _checked(stack, state, stored)
    return cast("AggregateT", known[state.key])


@contextlib.contextmanager
def stored_states_from(session: Session) -> Iterator[None]:
    """Let ``stored_state`` use a session for detached aggregates."""
    token = _default_session.set(session)
    try:
        yield
    finally:
        _default_session.reset(token)


@contextlib.contextmanager
def _before_flush(
    stack: FrameStack, bind: sa.Engine | sa.Connection, connection: sa.Connection
) -> Iterator[sa.Connection]:
    """Provide a connection that sees nothing that the session has flushed."""
    if not stack.has_flushed:
        yield connection
        return
    if isinstance(bind, sa.Connection) or has_single_connection(bind):
        raise UnitOfWorkError(
            "stored_state() cannot read past flushed changes, because the session has only one "
            "connection: call it before the first flush, or make the change in the logic that "
            "you register with the rule"
        )
    schemas = connection.get_execution_options().get("schema_translate_map")
    with second_connection(read_only(bind)) as second:
        yield second.execution_options(schema_translate_map=schemas)


def _load(connection: sa.Connection, state: State) -> AggregateRoot | None:
    with Session(
        connection, join_transaction_mode="rollback_only", info={HANDLES_EVENTS: True}
    ) as session:
        options = _eager_options(state.mapper, set())
        root: AggregateRoot | None = get_even_if_hidden(
            session, state.class_, state.identity or (), options=options
        )
        queue: list[object] = [] if root is None else [root]
        seen: set[State] = set()
        while queue:
            member_state = attributes.instance_state(queue.pop())
            if member_state not in seen:
                seen.add(member_state)
                queue.extend(_load_content(session, member_state))
        return root


def _content(mapper: Mapper[Any]) -> list[Relationship]:
    """Return the relationships to children and links that can be loaded."""
    content = filter(is_content, mapper.relationships)
    return [
        relationship
        for relationship in content
        if relationship.lazy not in {"write_only", "dynamic"}
    ]


def _eager_options(mapper: Mapper[Any], seen: set[Relationship]) -> list[Any]:
    """Return loader options that need one query for each relationship, not for each child."""
    # Any: SQLAlchemy has no public name for the type of a loader option.
    options = [undefer("*")]
    for relationship in _content(mapper):
        if relationship not in seen:
            seen.add(relationship)
            is_alias = relationship.entity is not relationship.mapper
            is_plain_child = holds_children(relationship) and not is_alias
            nested = _eager_options(relationship.mapper, seen) if is_plain_child else ()
            options.append(selectinload(getattr(mapper.class_, relationship.key)).options(*nested))
    return options


def _load_content(session: Session, state: State) -> Iterator[object]:
    """Load what the eager options miss in subclasses and cycles, and yield the children."""
    content = _content(state.mapper)
    instance = state.obj()
    properties = (*state.mapper.column_attrs, *content)
    names = [mapped.key for mapped in properties if mapped.key in state.unloaded]
    if names:
        session.refresh(instance, names)  # unlike attribute access, this overrides lazy="raise"
    for relationship in filter(holds_children, content):
        children = attributes.get_history(instance, relationship.key).sum()
        yield from (child for child in children if child is not None)


def _checked(stack: FrameStack, state: State, stored: AggregateRoot | None) -> AggregateRoot:
    if stored is None or _is_stale(stack, state, stored):
        raise ConcurrencyError(
            f"{_describe(state)} was changed or deleted by another transaction: reload and retry"
        )
    return stored


def _is_stale(stack: FrameStack, state: State, stored: AggregateRoot) -> bool:
    key = version_key(state.mapper)
    if key is None or stack.write_of(state) is not None:  # a write has checked the version
        return False
    loaded = state.attrs[key].history.non_added()
    return bool(loaded) and getattr(stored, key) not in loaded


def _describe(state: State) -> str:
    key = state.identity or ()
    return f"{state.class_.__name__} {short_repr(key[0] if len(key) == 1 else key)}"
