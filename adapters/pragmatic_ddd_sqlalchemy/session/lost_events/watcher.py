"""Tells the detectors of lost events and writes what happens in every session of the process.

SQLAlchemy fires the same events for a transaction, its savepoints and its flushes. Here, "begin",
"commit" and "end" refer only to a session's outermost transaction.

A detector passes ``find``, which returns its state for a session, and a callback, which gets that
state as its first argument. If ``find`` returns ``None``, the callback is skipped.
"""

import functools
from collections.abc import Callable, Iterable, Sequence

import sqlalchemy as sa
from sqlalchemy.orm import InstanceState, Session, SessionTransaction
from sqlalchemy.orm.attributes import instance_state

from pragmatic_ddd.domain import AggregateRoot
from pragmatic_ddd_sqlalchemy.instrumentation.listeners import add_listener
from pragmatic_ddd_sqlalchemy.instrumentation.methods import wrap_method

# Key in the info of a session. With True, the program takes the events itself.
HANDLES_EVENTS = "pragmatic_ddd.handles_events"

type _Find[StateT] = Callable[[Session], StateT | None]
type _Callback[StateT] = Callable[[StateT, Session], None]
type _Report = Callable[[Session, object, object], None]


def on_begin[StateT](find: _Find[StateT], callback: _Callback[StateT]) -> None:
    """Report that a transaction has begun. It has no connection yet."""

    def listener(session: Session, created: SessionTransaction) -> None:
        if created.parent is None and (state := find(session)) is not None:
            callback(state, session)

    add_listener(Session, "after_transaction_create", listener)


def on_connect[StateT](
    find: _Find[StateT], callback: Callable[[StateT, sa.Connection], None]
) -> None:
    """Report each connection that a transaction starts to use."""

    def listener(session: Session, begun: SessionTransaction, connection: sa.Connection) -> None:
        if not begun.nested and (state := find(session)) is not None:
            callback(state, connection)

    add_listener(Session, "after_begin", listener)


def on_flush[StateT](find: _Find[StateT], callback: Callable[[StateT], None]) -> None:
    """Report that a flush has written its rows."""

    def listener(session: Session, _context: object) -> None:
        if (state := find(session)) is not None:
            callback(state)

    add_listener(Session, "after_flush", listener)


def before_commit[StateT](find: _Find[StateT], callback: _Callback[StateT]) -> None:
    """Report that a commit is about to flush."""
    add_listener(Session, "before_commit", _outside_savepoints(find, callback))


def on_commit[StateT](
    find: _Find[StateT], callback: _Callback[StateT], *, first: bool = False
) -> None:
    """Report a successful commit; with ``first``, before an existing listener can fail."""
    add_listener(Session, "after_commit", _outside_savepoints(find, callback), insert=first)


def on_rollback[StateT](find: _Find[StateT], callback: _Callback[StateT]) -> None:
    """Report the rollback of a transaction or a savepoint, except by closing the session."""

    def listener(session: Session) -> None:
        if (state := find(session)) is not None:
            callback(state, session)

    add_listener(Session, "after_rollback", listener)


def on_end[StateT](
    find: _Find[StateT],
    callback: _Callback[StateT],
    *,
    of_savepoint: _Callback[StateT] | None = None,
) -> None:
    """Report that a transaction has ended in any way, and optionally that a savepoint has."""

    def listener(session: Session, ended: SessionTransaction) -> None:
        state = find(session)
        if state is None:
            return
        if ended.parent is None:
            callback(state, session)
        elif ended.nested and of_savepoint is not None:
            of_savepoint(state, session)

    add_listener(Session, "after_transaction_end", listener)


def on_save(callback: Callable[[Session, AggregateRoot, object], None]) -> None:
    """Report each aggregate that is given to a session, and the instance that the session holds.

    That is the aggregate, its merged copy, or the copy of the object from which a merge has
    cascaded to it. It is ``None`` if a bulk save is about to write the row.
    """

    def report(session: Session, given: object, held: object) -> None:
        if isinstance(given, AggregateRoot):
            callback(session, given, held)

    def after_attach(session: Session, state: InstanceState[object]) -> None:
        if issubclass(state.class_, AggregateRoot):  # no mapper has an event for this
            report(session, state.obj(), state.obj())

    add_listener(Session, "after_attach", after_attach, raw=True)
    wrap_method(Session, "merge", functools.partial(_merge, report))
    if hasattr(Session, "merge_all"):  # new in SQLAlchemy 2.1
        wrap_method(Session, "merge_all", functools.partial(_merge_all, report))
    wrap_method(Session, "bulk_save_objects", functools.partial(_bulk_save, report))


def _outside_savepoints[StateT](
    find: _Find[StateT], callback: _Callback[StateT]
) -> Callable[[Session], None]:
    def listener(session: Session) -> None:
        if (state := find(session)) is not None and not session.in_nested_transaction():
            callback(state, session)

    return listener


def _merge(
    report: _Report,
    proceed: Callable[..., object],
    session: Session,
    instance: object,
    **options: object,
) -> object:
    merged = proceed(session, instance, **options)
    _report_merged(report, session, instance, merged)
    return merged


def _merge_all(
    report: _Report,
    proceed: Callable[..., Sequence[object]],
    session: Session,
    instances: Iterable[object],
    **options: object,
) -> object:
    given = list(instances)
    copies = proceed(session, given, **options)
    for instance, merged in zip(given, copies, strict=True):
        _report_merged(report, session, instance, merged)
    return copies


def _report_merged(report: _Report, session: Session, given: object, merged: object) -> None:
    report(session, given, merged)
    state = instance_state(given)
    for referred, *_ in state.mapper.cascade_iterator("merge", state):
        report(session, referred, merged)


def _bulk_save(
    report: _Report,
    proceed: Callable[..., None],
    session: Session,
    objects: Iterable[object],
    *args: object,
    **options: object,
) -> None:
    given = list(objects)
    for instance in given:
        report(session, instance, None)
    proceed(session, given, *args, **options)
