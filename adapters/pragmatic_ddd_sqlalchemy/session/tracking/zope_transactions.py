"""Support for zope.sqlalchemy, which commits only the sessions that it has seen writing.

Events and jobs are not written until the commit, so a session that has any is marked as changed.
"""

import contextlib
import sys
from typing import Any, Protocol

from sqlalchemy.orm import Session

from pragmatic_ddd_sqlalchemy.session.lost_events.unstored import ISessionWork


class _IZopeWork(ISessionWork, Protocol):
    zope_transaction: object


def join_zope_transaction(session: Session, work: _IZopeWork) -> None:
    """Make the session's transaction manager commit its events, if it has such a manager."""
    registration = _registration_of(session)
    if registration is None or registration.initial_state == "readonly":
        return

    def before_commit() -> None:
        work.zope_transaction = None  # a later hook may raise an event, and then joins again
        if work.stack is not None and work.stack.has_events:
            registration.mark_changed(session)

    # If no transaction can be joined, as in an after-commit hook, the events are reported later.
    with contextlib.suppress(sys.modules["transaction.interfaces"].TransactionError, ValueError):
        transaction = registration.transaction_manager.get()
        registration.join_transaction(session)
        if transaction is not work.zope_transaction:
            work.zope_transaction = transaction
            transaction.addBeforeCommitHook(before_commit)
            if hasattr(transaction, "addBeforeAbortHook"):  # since transaction 3.0
                # An abort closes the session without calling rollback().
                transaction.addBeforeAbortHook(work.dismiss_unstored)


def _registration_of(session: Session) -> Any:  # noqa: ANN401  # zope.sqlalchemy has no types
    """Return the result of ``zope.sqlalchemy.register``, which only its listeners refer to."""
    registration_class = getattr(sys.modules.get("zope.sqlalchemy"), "ZopeTransactionEvents", None)
    if registration_class is not None:
        for listener in session.dispatch.before_commit:
            owner = getattr(listener, "__self__", None)
            if isinstance(owner, registration_class):
                return owner
    return None
