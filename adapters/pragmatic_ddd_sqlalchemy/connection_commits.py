"""Commits of a connection: what must not be left out.

    session.flush() ──▶ connection.commit() ──▶ the change would be there, its events would not

So it goes where a session is bound to a connection, and closed, or forgotten, without a commit;
such a commit is refused. What is rolled back in the end needs no commit of its session.

    an error undoes the transaction ──▶ it is swallowed ──▶ connection.commit() commits nothing

That is refused as well, with events or without: nobody would be told.

Commits are met in the dialect, as the last thing before the driver. A listener to the engine's
``commit`` would meet them as well, and have SQLAlchemy ask for listeners to everything else: of
each transaction of each engine in the process, with an outbox or without, that is a twelfth.
"""

import contextlib
from collections.abc import Callable
from weakref import WeakKeyDictionary, ref

import attrs
import sqlalchemy as sa
from sqlalchemy import PoolProxiedConnection
from sqlalchemy.engine.interfaces import ExecutionContext

from pragmatic_ddd.errors import UnitOfWorkError
from pragmatic_ddd_sqlalchemy.frame_stack import FrameStack
from pragmatic_ddd_sqlalchemy.session_frames import Debt
from pragmatic_ddd_sqlalchemy.undone import refuse_empty_commit, watch_errors
from pragmatic_ddd_sqlalchemy.unstored_events import (
    is_commit_statement,
    report_unstored,
    strictness_of,
)

_KEY = "pragmatic_ddd.debts"  # in the info of a pooled connection, which outlives transactions
_CHECKED = "pragmatic_ddd.checked"  # likewise: a weak reference to a key of _checks

_checks: "WeakKeyDictionary[sa.RootTransaction, list[Callable[[], None]]]" = WeakKeyDictionary()


@attrs.frozen(eq=False)
class _Debtor:
    """A session that writes in a transaction. Weak: a forgotten session holds no connection.

    Attributes:
        root: The transaction of the connection.
        stack: That of the session.
        debt: What it owes, which is all that is left of a forgotten one.
    """

    root: "ref[sa.RootTransaction]"
    stack: "ref[FrameStack]"
    debt: Debt

    @property
    def is_over(self) -> bool:
        root = self.root()
        is_settled = self.debt.is_settled and self.root not in self.debt.left_in
        return is_settled or root is None or not root.is_active

    @property
    def owes(self) -> bool:
        if self.debt.is_settled:
            return True
        stack = self.stack()
        return self.debt.is_open if stack is None else stack.is_unstored

    def refuse_empty_commit(self) -> None:
        """Raise where the database would commit nothing of what the session has written.

        Raises:
            OutboxStoreError: The transaction must be rolled back, and may be repeated.
        """
        root = self.root()
        if root is not None and root.is_active:
            refuse_empty_commit(root.connection)


@attrs.frozen
class _GuardedCommit:
    """The ``do_commit`` of a dialect, behind the guard."""

    dialect: sa.Dialect
    do_commit: Callable[[PoolProxiedConnection], None]

    def __call__(self, connection: PoolProxiedConnection) -> None:
        try:
            self._prepare(connection)
        except Exception:
            # SQLAlchemy takes a commit that fails for one that has ended the transaction.
            with contextlib.suppress(Exception):  # of a connection that is lost
                self.dialect.do_rollback(connection)
            raise
        self.do_commit(connection)

    def _prepare(self, connection: PoolProxiedConnection) -> None:
        _run_checks(connection)
        known = connection.info.get(_KEY, ())
        debtors = [one for one in known if not one.is_over]
        for debtor in debtors:
            if debtor.owes:
                raise UnitOfWorkError(
                    "the connection's transaction holds changes of a session whose events are "
                    "not stored, and is rolled back: commit the session, or roll it back, before "
                    "the connection"
                )
        for debtor in known:  # a session that has ended has written, too
            debtor.refuse_empty_commit()


def notice_connection(stack: FrameStack, connection: sa.Connection) -> None:
    """Note that a session's transaction has taken up a connection."""
    root = connection.get_transaction()
    if root is None or root in stack.shares:
        return
    # Its own savepoint, where it has made one, or whatever else ends when it is rolled back.
    stack.shares[root] = connection.get_nested_transaction() or root
    _guard(connection.dialect)
    debtor = _Debtor(ref(root), ref(stack), stack.debt)
    known = connection.info.get(_KEY, ())
    connection.info[_KEY] = [debtor, *(one for one in known if not one.is_over)]


def notice_end(stack: FrameStack) -> None:
    """Note that a session's transaction has ended; what it leaves open must not be committed."""
    if not stack.is_committed and stack.is_unstored:
        shares = stack.shares.items()
        stack.debt.left_in = [ref(root) for root, share in shares if share.is_active]
    stack.debt.is_settled = True


def check_before_commit(root: sa.RootTransaction, check: Callable[[], None]) -> None:
    """Call ``check`` just before a transaction commits. If it raises, nothing is committed."""
    _guard(root.connection.dialect)
    _checks.setdefault(root, []).append(check)
    root.connection.info[_CHECKED] = ref(root)


def _run_checks(connection: PoolProxiedConnection) -> None:
    reference = connection.info.get(_CHECKED)
    if reference is not None and (root := reference()) and root.is_active:
        for check in _checks[root]:
            check()


def _guard(dialect: sa.Dialect) -> None:
    """Have the commits of all engines with this dialect checked from now on; once is enough."""
    if not isinstance(dialect.do_commit, _GuardedCommit):
        watch_errors(dialect)
        sa.event.listen(dialect, "do_execute", _check_statement)
        guarded = _GuardedCommit(dialect, dialect.do_commit)
        dialect.do_commit = guarded  # type: ignore[method-assign,assignment]


def _check_statement(
    _cursor: object, statement: str, _parameters: object, context: ExecutionContext | None
) -> None:
    """Report a statement that commits flushed aggregates before their events are inserted."""
    if context is None or not is_commit_statement(statement, context.dialect):
        return
    connection = context.root_connection
    _run_checks(connection.connection)
    for debtor in connection.info.get(_KEY, ()):
        stack = debtor.stack()
        if stack is not None and not debtor.is_over and debtor.owes:
            report_unstored(
                [pin.aggregate for state, pin in stack.pins_with_events() if stack.write_of(state)],
                "a SQL statement (COMMIT, or DDL on MySQL) ends the session's transaction. Call "
                "Session.commit() first",
                strict=bool(strictness_of(connection.engine)),
            )
