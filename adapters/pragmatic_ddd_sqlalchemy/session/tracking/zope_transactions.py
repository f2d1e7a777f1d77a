"""Support for zope.sqlalchemy, which commits only the sessions that it has seen writing.

Events and jobs are not written until the commit, so a session that has any is marked as changed.
"""

import contextlib
import sys
from typing import Any, Protocol

import attrs
from sqlalchemy.orm import Session

from pragmatic_ddd_sqlalchemy.session.lost_events.unstored import ISessionWork
from pragmatic_ddd_sqlalchemy.session.state.parts import Parts


class _IZopeWork(ISessionWork, Protocol):
    session_parts: Parts


@attrs.define(eq=False)
class _Joined:
    """The transaction of zope.sqlalchemy that will look for a session's events to commit."""

    transaction: object = None


def join_zope_transaction(session: Session, work: _IZopeWork) -> None:
    """Make the session's transaction manager commit its events, if it has such a manager."""
    registration = _registration_of(session)
    if registration is None or registration.initial_state == "readonly":
        return
    joined = work.session_parts[_Joined]

    def before_commit() -> None:
        joined.transaction = None  # a later hook may raise an event, and then joins again
        if work.stack is not None and work.stack.has_events:
            registration.mark_changed(session)

    # If no transaction can be joined, as in an after-commit hook, the events are reported later.
    with contextlib.suppress(sys.modules["transaction.interfaces"].TransactionError, ValueError):
        transaction = registration.transaction_manager.get()
        registration.join_transaction(session)
        if transaction is not joined.transaction:
            joined.transaction = transaction
            transaction.addBeforeCommitHook(before_commit)
            if hasattr(transaction, "addBeforeAbortHook"):  # since transaction 3.0
                # An abort closes the session without calling rollback().
                transaction.addBeforeAbortHook(work.unstored_events.dismiss)


def _registration_of(session: Session) -> Any:  # noqa: ANN401  # zope.sqlalchemy has no types
    """Return the result of ``zope.sqlalchemy.register``, which only its listeners refer to."""
    registration_class = getattr(sys.modules.get("zope.sqlalchemy"), "ZopeTransactionEvents", None)
    if registration_class is not None:
        for listener in session.dispatch.before_commit:
            owner = getattr(listener, "__self__", None)
            if isinstance(owner, registration_class):
                return owner
    return None
