"""Detection of aggregates with events that a session without an outbox commits.

    event collected ──▶ flush ──▶ the connection commits ──▶ still on the aggregate? ──▶ report

Only databases with an outbox are checked, and as late as possible, because the application may
drain the events itself. See ADR 0022.
"""

import functools
from collections.abc import Callable, Iterable
from typing import Any
from weakref import WeakKeyDictionary, ref

import attrs
import sqlalchemy as sa
from sqlalchemy.orm import Session, SessionTransaction
from sqlalchemy.orm.attributes import instance_state

from pragmatic_ddd.domain import AggregateRoot
from pragmatic_ddd.domain.work_unit_state import has_collected, observe_by_default
from pragmatic_ddd_sqlalchemy.connection_commits import check_before_commit
from pragmatic_ddd_sqlalchemy.same_database import commits_each_statement
from pragmatic_ddd_sqlalchemy.unstored_events import (
    report_unstored,
    strictness_of,
)

_HANDLES_EVENTS = "pragmatic_ddd.handles_events"
_ADVICE = (
    "the session has no outbox attached. Create it with a sessionmaker that was passed to "
    "SqlAlchemyOutbox.attach(), or, if the application publishes these events itself, with "
    f"info={{{_HANDLES_EVENTS!r}: True}}"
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
class _Transaction:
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
        report_unstored(self.unstored(), _ADVICE, strict=strict)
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
            root, strict = connection.get_transaction(), strictness_of(connection.engine)
            if root is None or strict is None:
                continue
            self.watched.append(ref(share))
            self.is_autocommit |= commits_each_statement(connection)
            self.is_report_due |= isinstance(root, sa.TwoPhaseTransaction)  # skips the check
            check_before_commit(root, functools.partial(self._check, strict=strict))

    def _check(self, *, strict: bool) -> None:
        self.note_flush(only_unmodified=True)
        if self.is_committing and not strict:
            self.is_report_due = True  # an after_commit listener may still drain the events
        else:
            self.report(strict=strict)


_by_session: "WeakKeyDictionary[Session, _Transaction]" = WeakKeyDictionary()


@functools.cache
def watch_unattached_sessions() -> None:
    """Start checking every session of the process that has no outbox attached."""
    observe_by_default(note_collection)
    sa.event.listen(Session, "after_attach", _after_attach)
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
    if _is_attached(session) or session.info.get(_HANDLES_EVENTS):
        return
    transaction = _by_session.setdefault(session, _Transaction())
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


def _after_attach(session: Session, instance: object) -> None:
    _track_saved(session, instance, instance)


def _after_begin(session: Session, begun: SessionTransaction, connection: sa.Connection) -> None:
    if begun.nested or _is_attached(session):
        return
    if share := connection.get_nested_transaction() or connection.get_transaction():
        transaction = _by_session.setdefault(session, _Transaction())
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
