"""Detects a process without any outbox that commits aggregates to a database that has one.

A script that imports only the models is such a process. Its program may take the events itself,
even after the commit, so they count as lost only when their aggregate is freed or the process ends.

This misses an outbox table with another name, an aggregate that is merged or saved in bulk, and a
session whose connection commits in its place.

The first ``collect_event`` imports this module, so it imports the backends only at a commit.
"""

import contextlib
import logging
import weakref
from collections import deque
from typing import Any

import attrs
import sqlalchemy as sa
from sqlalchemy.orm import Mapper, Session, SessionTransaction
from sqlalchemy.orm.attributes import instance_state

from pragmatic_ddd.domain import AggregateRoot, TriggeredEvents
from pragmatic_ddd_sqlalchemy.instrumentation.listeners import add_listener
from pragmatic_ddd_sqlalchemy.primitives.misuse import misuse
from pragmatic_ddd_sqlalchemy.session.lost_events.watcher import HANDLES_EVENTS, outboxes

_logger = logging.getLogger(__name__)

# A finalizer holds the events, and a deferred event holds its aggregate, which is then not freed.
_MAX_FINALIZERS = 32

# Whether an engine has an outbox table, and no warning yet. Its dialect stands for the engine.
_is_warning_due: "weakref.WeakKeyDictionary[sa.Dialect, bool]" = weakref.WeakKeyDictionary()
_watched_sessions: "weakref.WeakSet[Session]" = weakref.WeakSet()
# A rollback needs no listener, because its samples are freed with its transaction or savepoint.
_samples: "weakref.WeakKeyDictionary[SessionTransaction, dict[Mapper[Any], _Sample]]" = (
    weakref.WeakKeyDictionary()
)
_finalizers: "deque[weakref.finalize[..., AggregateRoot]]" = deque()


@attrs.define(eq=False)
class _Sample:
    """An aggregate with events, which stands for all of its class in one transaction.

    Attributes:
        aggregate: Weak, because keeping it in the identity map would change what queries return.
        events: Its events, which outlive it.
    """

    aggregate: "weakref.ref[AggregateRoot]"
    events: TriggeredEvents


def watch(aggregate: AggregateRoot) -> None:
    """Watch an aggregate in a session. It has events, or is about to collect one."""
    state = instance_state(aggregate)
    session = state.session
    if session is None or outboxes or session.info.get(HANDLES_EVENTS):
        return
    transaction = _innermost_transaction(session)
    # A session is inactive while its after_commit listeners run, when adding one would fail.
    if transaction is None or not session.is_active:
        return
    if session not in _watched_sessions:
        _watched_sessions.add(session)
        add_listener(session, "after_commit", _note_commit)
    _keep(transaction, state.mapper, _Sample(weakref.ref(aggregate), aggregate.triggered_events))


def _innermost_transaction(session: Session) -> SessionTransaction | None:
    return session.get_nested_transaction() or session.get_transaction()


def _keep(transaction: SessionTransaction, mapper: Mapper[Any], sample: _Sample) -> None:
    samples = _samples.setdefault(transaction, {})
    if mapper not in samples or not samples[mapper].events:
        samples[mapper] = sample


def _note_commit(session: Session) -> None:
    transaction = _innermost_transaction(session)
    if transaction is None:
        return
    for mapper, sample in _samples.pop(transaction, {}).items():
        if transaction.parent is not None:
            _keep(transaction.parent, mapper, sample)
        elif sample.events:
            try:
                _check(transaction, mapper, sample)
            except Exception:  # the program has committed, and must not fail because of a warning
                _logger.debug("cannot look for an outbox table", exc_info=True)


def _check(transaction: SessionTransaction, mapper: Mapper[Any], sample: _Sample) -> None:
    session = transaction.session
    bind = session.get_bind(mapper=mapper)
    is_joined = isinstance(bind, sa.Connection) and bind.in_transaction()
    if is_joined and session.join_transaction_mode == "create_savepoint":
        return  # the usual test fixture, which rolls back the outer transaction
    # The committed transaction still holds its connection. Another could mean waiting for the pool.
    held = transaction._connections.get(bind)  # noqa: SLF001  # the public method rejects this state
    if bind.dialect not in _is_warning_due and held is not None:
        _is_warning_due[bind.dialect] = False  # a failed check is not repeated
        _is_warning_due[bind.dialect] = _has_outbox_table(held[0])
    if not _is_warning_due.get(bind.dialect):
        return
    aggregate = sample.aggregate()
    report_arguments = (bind.dialect, mapper.class_.__qualname__, sample.events)
    if aggregate is None:
        _report(*report_arguments)
        return
    _finalizers.append(weakref.finalize(aggregate, _report, *report_arguments))
    if len(_finalizers) > _MAX_FINALIZERS:
        _finalizers.popleft().detach()


def _has_outbox_table(connection: sa.Connection) -> bool:
    from pragmatic_ddd_sqlalchemy.backends.selection import find_backend
    from pragmatic_ddd_sqlalchemy.statements.table_access import has_tables
    from pragmatic_ddd_sqlalchemy.tables import outbox_message

    backend = find_backend(connection.dialect.name)
    if backend is None:
        return False
    with contextlib.ExitStack() as stack:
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
