"""Detects a process without any outbox that commits aggregates to a database that has one.

A script that imports only the models is such a process. Its program may take the events itself,
even after the commit, so they count as lost only when their aggregate is freed or the process ends.

This misses an outbox table with another name, an aggregate that is merged or saved in bulk, and a
session whose connection commits in its place.
"""

import contextlib
import logging
import weakref
from typing import Any

import attrs
import sqlalchemy as sa
from sqlalchemy.orm import Mapper, Session, SessionTransaction
from sqlalchemy.orm.attributes import instance_state

from pragmatic_ddd.domain import AggregateRoot, TriggeredEvents
from pragmatic_ddd_sqlalchemy.backends.selection import find_backend
from pragmatic_ddd_sqlalchemy.instrumentation.listeners import add_listener
from pragmatic_ddd_sqlalchemy.primitives.misuse import misuse
from pragmatic_ddd_sqlalchemy.session.lost_events.reports import has_any_outbox
from pragmatic_ddd_sqlalchemy.session.lost_events.unattached_sessions import HANDLES_EVENTS
from pragmatic_ddd_sqlalchemy.session.state.aliases import State
from pragmatic_ddd_sqlalchemy.statements.table_access import has_tables
from pragmatic_ddd_sqlalchemy.tables import outbox_message

_logger = logging.getLogger(__name__)

# Whether an engine has an outbox table, and no warning yet. Its dialect stands for the engine.
_is_warning_due: "weakref.WeakKeyDictionary[sa.Dialect, bool]" = weakref.WeakKeyDictionary()
_by_session: "weakref.WeakKeyDictionary[Session, _Watch]" = weakref.WeakKeyDictionary()
_with_finalizer: "weakref.WeakSet[State]" = weakref.WeakSet()


@attrs.define(eq=False)
class _Sample:
    """An aggregate with events, which stands for all of its class in one transaction.

    Attributes:
        aggregate: Weak, because keeping it in the identity map would change what queries return.
        events: Its events, which outlive it.
        savepoint_id: The ``id()`` of the savepoint whose rollback undoes it, if there is one.
    """

    aggregate: "weakref.ref[AggregateRoot]"
    events: TriggeredEvents
    savepoint_id: int | None


@attrs.define(eq=False)
class _Watch:
    """The samples of a session's open transaction."""

    samples: dict[Mapper[Any], _Sample] = attrs.field(factory=dict)
    has_just_committed: bool = False

    def note_commit(self, _session: Session) -> None:
        self.has_just_committed = True

    def note_end(self, session: Session, transaction: SessionTransaction) -> None:
        is_committed = self.has_just_committed
        self.has_just_committed = False
        for mapper, sample in list(self.samples.items()):
            is_in_savepoint = transaction.nested and sample.savepoint_id == id(transaction)
            if is_in_savepoint and is_committed:
                sample.savepoint_id = _savepoint_id(session)
            elif is_in_savepoint or transaction.parent is None:
                del self.samples[mapper]
                if is_committed and sample.events:
                    _check(session, mapper, sample)


def watch(aggregate: AggregateRoot) -> None:
    """Watch an aggregate in a session. It has events, or is about to collect one."""
    state: State = instance_state(aggregate)
    session = state.session
    if session is None or has_any_outbox() or session.info.get(HANDLES_EVENTS):
        return
    if session not in _by_session:
        if not session.is_active:
            return  # an after_commit listener is running, and SQLAlchemy cannot add another now
        _by_session[session] = _Watch()
        add_listener(session, "after_commit", _by_session[session].note_commit)
        add_listener(session, "after_transaction_end", _by_session[session].note_end)
    samples = _by_session[session].samples
    if state.mapper not in samples or not samples[state.mapper].events:
        reference = weakref.ref(aggregate)
        events = aggregate.triggered_events
        samples[state.mapper] = _Sample(reference, events, _savepoint_id(session))


def _savepoint_id(session: Session) -> int | None:
    """The savepoint itself would keep its session alive."""
    savepoint = session.get_nested_transaction()
    return None if savepoint is None else id(savepoint)


def _check(session: Session, mapper: Mapper[Any], sample: _Sample) -> None:
    try:
        bind = session.get_bind(mapper=mapper)
        if bind.dialect not in _is_warning_due:
            _is_warning_due[bind.dialect] = False  # a failed check is not repeated
            _is_warning_due[bind.dialect] = _has_outbox_table(bind)
    except Exception:  # the program has committed, and must not fail because of a warning
        _logger.debug("cannot look for an outbox table", exc_info=True)
        return
    aggregate = sample.aggregate()
    report_arguments = (bind.dialect, mapper.class_.__qualname__, sample.events)
    if aggregate is None:
        _report(*report_arguments)
    elif _is_warning_due[bind.dialect] and instance_state(aggregate) not in _with_finalizer:
        _with_finalizer.add(instance_state(aggregate))
        weakref.finalize(aggregate, _report, *report_arguments)


def _has_outbox_table(bind: sa.Engine | sa.Connection) -> bool:
    """Ask after the session's transaction has ended and has released its connection."""
    backend = find_backend(bind.dialect.name)
    if backend is None:
        return False
    with contextlib.ExitStack() as stack:
        connection = stack.enter_context(bind.connect()) if isinstance(bind, sa.Engine) else bind
        if not connection.in_transaction():
            stack.callback(connection.rollback)
        elif not backend.rollbacks.continues_after_rollback:
            # The connection's owner has a transaction, which an error would abort.
            stack.enter_context(connection.begin_nested())
        return has_tables([outbox_message], connection)


def _report(dialect: sa.Dialect, class_name: str, events: TriggeredEvents) -> None:
    if events and _is_warning_due[dialect]:
        _is_warning_due[dialect] = False
        misuse.always("application-not-created").warn(
            "a commit has not stored the events of %s, although its database has an outbox table: "
            "import the module that creates the Application before you open a session, and use "
            "its engine. To discard events on purpose, create the session with info={%r: True}",
            class_name,
            HANDLES_EVENTS,
        )
