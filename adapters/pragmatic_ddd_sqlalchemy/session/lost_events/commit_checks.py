"""Checks that stop or report a commit that would lose events or writes.

Four cases are detected:

- A connection commits after a session on it has flushed but not committed, so the change would be
  stored without its events. The commit is rejected, even if the session has since been closed or
  garbage collected. Rolling back the connection is always allowed.
- A swallowed error has rolled back the transaction, so the commit would silently persist nothing.
  The commit is rejected, with or without events.
- A SQL statement commits a session's transaction before its events are inserted. This is reported.
- A session without an outbox commits aggregates that still have events. This is reported, but only
  on databases with an outbox and as late as possible, because the application may drain the events
  itself. See ADR 0022.

Commits are intercepted in the dialect, just before the driver, and so is the PREPARE of a two-phase
transaction. A ``commit`` listener on the engine would make SQLAlchemy dispatch all other engine
events too, which costs about 8% of every transaction in the process.
"""

import contextlib
import functools
import re
from collections.abc import Callable, Iterable, Sequence
from typing import Any
from weakref import WeakKeyDictionary, ref

import attrs
import sqlalchemy as sa
from sqlalchemy import PoolProxiedConnection
from sqlalchemy.engine.interfaces import ExecutionContext
from sqlalchemy.orm import Session, SessionTransaction
from sqlalchemy.orm.attributes import instance_state

from pragmatic_ddd._misuse import MisuseLog
from pragmatic_ddd.domain import AggregateRoot
from pragmatic_ddd.domain.pending import has_collected, observe_by_default
from pragmatic_ddd.errors import UnitOfWorkError
from pragmatic_ddd_sqlalchemy.backends.selection import find_backend, transactions_of
from pragmatic_ddd_sqlalchemy.connections.engine import database_of, is_autocommit
from pragmatic_ddd_sqlalchemy.connections.rollbacks import check_committable, watch_errors
from pragmatic_ddd_sqlalchemy.session.state.savepoints import EventStatus, FrameStack, State

_misuse = MisuseLog(__name__)

_MAX_NAMES = 5

# Location and strictness of each engine with an outbox. Its dialect stands for the engine, because
# the copies made by Engine.execution_options() share it.
_outboxes: "WeakKeyDictionary[sa.Dialect, tuple[object, bool]]" = WeakKeyDictionary()

_GUARDED = "_pragmatic_ddd_guards_commits"

# Keys in the info of a pooled connection, which outlives transactions.
_PARTICIPANTS_KEY = "pragmatic_ddd.participants"
_CHECKS_KEY = "pragmatic_ddd.checked"  # a weak reference to a key of _checks

_checks: "WeakKeyDictionary[sa.RootTransaction, list[Callable[[], None]]]" = WeakKeyDictionary()

HANDLES_EVENTS = "pragmatic_ddd.handles_events"
_UNATTACHED_ADVICE = (
    "the session has no outbox attached. Use the Application's engine, or a sessionmaker that was "
    "passed to SqlAlchemyOutbox.attach(). If the application publishes these events itself, "
    f"create the session with info={{{HANDLES_EVENTS!r}: True}}"
)

_by_session: "WeakKeyDictionary[Session, _UnattachedTransaction]" = WeakKeyDictionary()


def register_outbox(engine: sa.Engine, *, strict: bool) -> None:
    """Record that the engine's database has an outbox. One strict outbox makes it strict."""
    _, was_strict = _outboxes.get(engine.dialect, (None, False))
    _outboxes[engine.dialect] = _location(engine.url), strict or was_strict


def track_connection(stack: FrameStack, connection: sa.Connection) -> None:
    """Record that a session's transaction has started to use a connection."""
    root = connection.get_transaction()
    if root is None or root in stack.shares:
        return
    # The transaction that a rollback of the session ends: its savepoint, or else the root.
    stack.shares[root] = connection.get_nested_transaction() or root
    _guard(connection.dialect)
    participant = _Participant(ref(root), ref(stack), stack.status)
    known = connection.info.get(_PARTICIPANTS_KEY, ())
    connection.info[_PARTICIPANTS_KEY] = [participant, *(one for one in known if not one.is_over)]


def track_end(stack: FrameStack) -> None:
    """Record that a session's transaction has ended, and where it left unstored events."""
    if not stack.is_committed and stack.is_unstored:
        shares = stack.shares.items()
        stack.status.left_in = [ref(root) for root, share in shares if share.is_active]
    stack.status.has_ended = True


@attrs.frozen(eq=False)
class _Participant:
    """A session's part in a connection's transaction.

    The references are weak, so that an abandoned session does not keep its connection.

    Attributes:
        root: The connection's transaction.
        stack: The session's transaction.
        status: The status of its events, which outlives the session.
    """

    root: "ref[sa.RootTransaction]"
    stack: "ref[FrameStack]"
    status: EventStatus

    @property
    def is_over(self) -> bool:
        root = self.root()
        has_ended = self.status.has_ended and self.root not in self.status.left_in
        return has_ended or root is None or not root.is_active

    @property
    def has_unstored_events(self) -> bool:
        if self.status.has_ended:
            return True
        stack = self.stack()
        return self.status.has_unstored if stack is None else stack.is_unstored

    def check_committable(self) -> None:
        """Check that the database has not rolled back the session's writes.

        Raises:
            OutboxStoreError: The writes are lost. Roll back, then retry.
        """
        root = self.root()
        if root is not None and root.is_active:
            check_committable(root.connection)


@attrs.frozen
class _GuardedCommit:
    """Wraps a dialect's ``do_commit`` with the checks."""

    dialect: sa.Dialect
    do_commit: Callable[[PoolProxiedConnection], None]

    def __call__(self, connection: PoolProxiedConnection) -> None:
        try:
            _check_commit(connection)
        except Exception:
            # SQLAlchemy assumes that a failed commit has ended the transaction.
            with contextlib.suppress(Exception):  # the connection may be lost
                self.dialect.do_rollback(connection)
            raise
        self.do_commit(connection)


@attrs.frozen
class _GuardedTwoPhase:
    """Wraps a dialect's ``do_prepare_twophase`` and ``do_commit_twophase`` with the checks."""

    dialect: sa.Dialect
    do_prepare: Callable[[sa.Connection, object], None]
    do_commit: Callable[[sa.Connection, object, bool, bool], None]

    def prepare(self, connection: sa.Connection, xid: object) -> None:
        _check_commit(connection.connection)  # the transaction stays open if this fails
        self.do_prepare(connection, xid)

    def commit(
        self,
        connection: sa.Connection,
        xid: object,
        is_prepared: bool = True,  # noqa: FBT001, FBT002  # the signature is SQLAlchemy's
        recover: bool = False,  # noqa: FBT001, FBT002  # as above
    ) -> None:
        if not (is_prepared or recover):
            try:
                _check_commit(connection.connection)
            except Exception:
                # SQLAlchemy assumes that a failed commit has ended the transaction.
                with contextlib.suppress(Exception):  # the connection may be lost
                    self.dialect.do_rollback_twophase(connection, xid, is_prepared=False)
                raise
        self.do_commit(connection, xid, is_prepared, recover)


def _check_commit(connection: PoolProxiedConnection) -> None:
    _run_checks(connection)
    known = connection.info.get(_PARTICIPANTS_KEY, ())
    participants = [one for one in known if not one.is_over]
    for participant in participants:
        if participant.has_unstored_events:
            raise UnitOfWorkError(
                "the connection's transaction was not committed because it contains changes of "
                "a session whose events are not stored: commit the session, or roll it back, "
                "before committing the connection"
            )
    for participant in known:  # includes ended sessions, whose writes may be lost too
        participant.check_committable()


def check_before_commit(root: sa.RootTransaction, check: Callable[[], None]) -> None:
    """Call ``check`` just before a transaction commits. If it raises, nothing is committed."""
    _guard(root.connection.dialect)
    _checks.setdefault(root, []).append(check)
    root.connection.info[_CHECKS_KEY] = ref(root)


def _run_checks(connection: PoolProxiedConnection) -> None:
    reference = connection.info.get(_CHECKS_KEY)
    if reference is not None and (root := reference()) and root.is_active:
        for check in _checks[root]:
            check()


def _guard(dialect: sa.Dialect) -> None:
    """Install the commit checks on all engines that share this dialect. Idempotent."""
    if _GUARDED not in vars(dialect):  # a store may have wrapped do_commit since
        vars(dialect)[_GUARDED] = True
        watch_errors(dialect)
        commits = transactions_of(dialect).commit_statements
        execute = functools.partial(_checked_execute, dialect.do_execute, commits=commits)
        # Not a listener, because adding one fails the threads that are running the others.
        vars(dialect)["do_execute"] = execute
        guarded = _GuardedCommit(dialect, dialect.do_commit)
        dialect.do_commit = guarded  # type: ignore[method-assign,assignment]
        two_phase = _GuardedTwoPhase(
            dialect, dialect.do_prepare_twophase, dialect.do_commit_twophase
        )
        dialect.do_prepare_twophase = two_phase.prepare  # type: ignore[method-assign]
        dialect.do_commit_twophase = two_phase.commit  # type: ignore[method-assign]


def _checked_execute(
    do_execute: Callable[..., None],
    cursor: object,
    statement: str,
    parameters: object,
    context: ExecutionContext | None = None,
    *,
    commits: re.Pattern[str],
) -> None:
    if context is not None and commits.match(statement):
        _check_commit_statement(context)
    do_execute(cursor, statement, parameters, context)


def _check_commit_statement(context: ExecutionContext) -> None:
    """Report a statement that commits flushed aggregates before their events are inserted."""
    connection = context.root_connection
    _run_checks(connection.connection)
    for participant in connection.info.get(_PARTICIPANTS_KEY, ()):
        stack = participant.stack()
        if stack is not None and not participant.is_over and participant.has_unstored_events:
            pins = stack.pins_with_events()
            written = [pin.aggregate for state, pin in pins if stack.write_of(state)]
            written += [entry.aggregate for entry in stack.unmapped or ()]
            _report_unstored(
                [aggregate for aggregate in written if aggregate.triggered_events],
                "a SQL statement (COMMIT, or DDL on MySQL) ends the session's transaction. Call "
                "Session.commit() first",
                strict=bool(_strictness_of(connection.engine)),
            )


@attrs.define(eq=False)
class _Collector:
    """An aggregate that has collected events.

    Attributes:
        aggregate: Kept alive here, because a session's identity map is weak.
        saved_as: The instance in the session: the aggregate or its merged copy.
        depth: How many savepoints are open around its first event.
    """

    aggregate: AggregateRoot
    saved_as: object
    depth: int


@attrs.define(eq=False)
class _UnattachedTransaction:
    """One outermost transaction of a session. Keeps neither session nor connection alive.

    Attributes:
        unflushed: By ``id()`` of the aggregate.
        flushed: The same, once a flush or commit has included it.
        unwatched: The session's transactions on connections, until there is an event.
        watched: Those of them that are on a database with an outbox.
        is_committing: Whether ``Session.commit()`` is running.
        is_committed: Whether it has succeeded.
        is_report_due: Whether the connection has committed within it.
        is_autocommit: Whether each flush is a commit.
    """

    unflushed: dict[int, _Collector] = attrs.field(factory=dict)
    flushed: dict[int, _Collector] = attrs.field(factory=dict)
    unwatched: "list[ref[sa.Transaction]]" = attrs.field(factory=list)
    watched: "list[ref[sa.Transaction]]" = attrs.field(factory=list)
    is_committing: bool = False
    is_committed: bool = False
    is_report_due: bool = False
    is_autocommit: bool = False

    def unstored(self) -> list[AggregateRoot]:
        return [one.aggregate for one in self.flushed.values() if one.aggregate.triggered_events]

    def report(self, *, strict: bool = False) -> None:
        _report_unstored(self.unstored(), _UNATTACHED_ADVICE, strict=strict)
        self.flushed.clear()

    def note_flush(self, *, only_unmodified: bool = False) -> None:
        for key, one in list(self.unflushed.items()):
            state = instance_state(one.saved_as)
            if not (only_unmodified and state.modified):
                del self.unflushed[key]
                if state.session is not None and not _is_attached(state.session):
                    self.flushed.setdefault(key, one)

    def watch_connections(self) -> None:
        while self.unwatched and (self.unflushed or self.flushed):
            share = self.unwatched.pop()()
            if share is None or share.connection.invalidated:
                continue
            connection = share.connection
            root, strict = connection.get_transaction(), _strictness_of(connection.engine)
            if root is None or strict is None:
                continue
            self.watched.append(ref(share))
            self.is_autocommit |= is_autocommit(connection)
            check_before_commit(root, functools.partial(self._check, strict=strict))

    def _check(self, *, strict: bool) -> None:
        self.note_flush(only_unmodified=True)
        if self.is_committing and not strict:
            self.is_report_due = True  # an after_commit listener may still drain the events
        else:
            self.report(strict=strict)


@functools.cache
def watch_unattached_sessions() -> None:
    """Start checking every session of the process that has no outbox attached."""
    observe_by_default(note_collection)
    sa.event.listen(Session, "after_attach", _after_attach, raw=True)
    sa.event.listen(Session, "after_begin", _after_begin)
    sa.event.listen(Session, "after_flush", _after_flush)
    sa.event.listen(Session, "before_commit", _before_commit)
    sa.event.listen(Session, "after_commit", _after_commit, insert=True)
    sa.event.listen(Session, "after_rollback", _after_rollback)
    sa.event.listen(Session, "after_transaction_end", _after_transaction_end)
    # These save an instance that never enters the session, and SQLAlchemy has no event for them.
    for name, wrapper in (
        ("merge", _merge),
        ("merge_all", _merge_all),
        ("bulk_save_objects", _bulk_save),
    ):
        if hasattr(Session, name):  # merge_all is new in SQLAlchemy 2.1
            method = getattr(Session, name)
            setattr(Session, name, functools.wraps(method)(wrapper(method)))


def note_collection(aggregate: AggregateRoot) -> None:
    """Track an aggregate that is about to collect an event, if it is in a session."""
    session = getattr(sa.inspect(aggregate, raiseerr=False), "session", None)
    if session is not None:
        _track(session, aggregate, aggregate)


def _track(session: Session, aggregate: AggregateRoot, saved_as: object) -> None:
    """Track an aggregate; ``saved_as`` is ``None`` if its row is already written."""
    if _is_attached(session) or session.info.get(HANDLES_EVENTS):
        return
    transaction = _by_session.setdefault(session, _UnattachedTransaction())
    collectors = transaction.flushed if saved_as is None else transaction.unflushed
    collectors.setdefault(id(aggregate), _Collector(aggregate, saved_as, _depth(session)))
    transaction.watch_connections()


def _track_saved(session: Session, instance: object, saved_as: object) -> None:
    if isinstance(instance, AggregateRoot) and has_collected(instance):
        _track(session, instance, saved_as)


def _is_attached(session: Session) -> bool:
    return hasattr(session, "outbox_work")


def _depth(session: Session) -> int:
    depth, transaction = 0, session.get_nested_transaction()
    while transaction is not None:
        depth, transaction = depth + transaction.nested, transaction.parent
    return depth


def _after_attach(session: Session, state: State) -> None:
    if issubclass(state.class_, AggregateRoot):  # no mapper has an event for this
        _track_saved(session, state.obj(), state.obj())


def _after_begin(session: Session, begun: SessionTransaction, connection: sa.Connection) -> None:
    if begun.nested or _is_attached(session):
        return
    if share := connection.get_nested_transaction() or connection.get_transaction():
        transaction = _by_session.setdefault(session, _UnattachedTransaction())
        transaction.unwatched.append(ref(share))
        transaction.watch_connections()


def _after_flush(session: Session, _context: object) -> None:
    if transaction := _by_session.get(session):
        transaction.note_flush()


def _before_commit(session: Session) -> None:
    if (transaction := _by_session.get(session)) and not session.in_nested_transaction():
        transaction.is_committing = True


def _after_commit(session: Session) -> None:
    if (transaction := _by_session.get(session)) and not session.in_nested_transaction():
        transaction.note_flush()
        transaction.is_committed = True


def _after_rollback(session: Session) -> None:
    if (transaction := _by_session.get(session)) and not transaction.is_autocommit:
        depth = _depth(session)
        for collectors in (transaction.unflushed, transaction.flushed):
            for key in [key for key, one in collectors.items() if one.depth >= depth]:
                del collectors[key]


def _after_transaction_end(session: Session, ended: SessionTransaction) -> None:
    transaction = _by_session.get(session)
    if transaction is None:
        return
    if ended.nested:
        depth = _depth(session)
        for collectors in (transaction.unflushed, transaction.flushed):
            # The savepoint's collectors are the newest. They now belong to the enclosing one.
            for one in reversed(collectors.values()):
                if one.depth <= depth:
                    break
                one.depth = depth
    elif ended.parent is None:
        del _by_session[session]
        transaction.is_committing = False
        transaction.unflushed.clear()
        is_open = any((share := one()) and share.is_active for one in transaction.watched)
        if transaction.is_autocommit or (transaction.is_committed and transaction.is_report_due):
            transaction.report()
        elif not transaction.is_committed and not is_open:  # close() has rolled it back
            transaction.flushed.clear()


def _merge(method: Callable[..., object]) -> Callable[..., object]:
    def merge(self: Session, instance: object, **options: object) -> object:
        merged = method(self, instance, **options)
        _track_saved(self, instance, merged)
        return merged

    return merge


def _merge_all(method: Callable[..., Any]) -> Callable[..., object]:
    def merge_all(self: Session, instances: Iterable[object], **options: object) -> object:
        given = list(instances)
        copies = method(self, given, **options)
        for instance, merged in zip(given, copies, strict=True):
            _track_saved(self, instance, merged)
        return copies

    return merge_all


def _bulk_save(method: Callable[..., object]) -> Callable[..., object]:
    def bulk_save(
        self: Session, objects: Iterable[object], *args: object, **options: object
    ) -> None:
        given = list(objects)
        method(self, given, *args, **options)
        for instance in given:
            _track_saved(self, instance, None)

    return bulk_save


def _strictness_of(engine: sa.Engine) -> bool | None:
    """Return whether the outbox in the engine's database is strict; ``None`` if it has none."""
    if engine.dialect in _outboxes:
        return _outboxes[engine.dialect][1]
    location = _location(engine.url)
    # keyrefs() is a snapshot: another thread may register an outbox meanwhile.
    known = [_outboxes[dialect] for key in _outboxes.keyrefs() if (dialect := key())]
    return max((strict for other, strict in known if other == location), default=None)


def _report_unstored(aggregates: Sequence[AggregateRoot], advice: str, *, strict: bool) -> None:
    """Log that a commit does not include the events of these aggregates, if there are any.

    Raises:
        UnitOfWorkError: Instead of logging, if ``strict`` is set.
    """
    if not aggregates:
        return
    names = ", ".join(_name(one) for one in aggregates[:_MAX_NAMES])
    if len(aggregates) > _MAX_NAMES:
        names += f" and {len(aggregates) - _MAX_NAMES} more"
    if strict:
        raise UnitOfWorkError(f"the commit would not store the events of {names}: {advice}")
    _misuse.always("events-not-stored").warn(
        "the commit does not store the events of %s: %s. With SqlAlchemyOutbox(strict=True) "
        "this raises an error",
        names,
        advice,
    )


def _location(url: sa.URL) -> object:
    host = (url.host or "localhost").lower()
    backend = find_backend(url.get_backend_name())
    port = url.port or (backend and backend.server and backend.server.default_port)
    return "localhost" if host in {"127.0.0.1", "::1"} else host, port, database_of(url)


def _name(aggregate: AggregateRoot) -> str:
    """Name an aggregate without loading an expired attribute."""
    state = sa.inspect(aggregate, raiseerr=False)
    key = getattr(state, "identity", None) or (vars(aggregate).get("id"),)
    identity = key[0] if len(key) == 1 else key
    return f"{aggregate.aggregate_name} {identity!r} ({type(aggregate).__name__})"
