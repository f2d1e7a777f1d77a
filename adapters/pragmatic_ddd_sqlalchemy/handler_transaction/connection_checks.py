"""Runs checks before the statements and the commits of one connection.

The listeners ``before_cursor_execute`` and ``commit`` could do that, but adding them to each new
connection takes a tenth of a short handler's time. The dialect is therefore hooked once instead.
"""

import threading
from collections.abc import Callable
from typing import Protocol
from weakref import ref

import sqlalchemy as sa
from sqlalchemy import PoolProxiedConnection
from sqlalchemy.engine.default import DefaultExecutionContext

from pragmatic_ddd_sqlalchemy.instrumentation.methods import use_subclass, wrap_method

_HOOKED = "_pragmatic_ddd_checks_connections"  # an attribute of a dialect
_CHECKS = "_pragmatic_ddd_checks"  # an attribute of a connection
_OWNER_KEY = "pragmatic_ddd.checked_connection"  # in the info of a pooled connection

_hooking = threading.Lock()


class IConnectionChecks(Protocol):
    """Each method rejects its operation by raising."""

    def check_statement(self, connection: sa.Connection, statement: str) -> None: ...

    def check_commit(self, connection: sa.Connection) -> None: ...


def add_checks(connection: sa.Connection, checks: IConnectionChecks) -> None:
    """Apply the checks to all transactions of the connection, until ``remove_checks``."""
    if _HOOKED not in vars(connection.dialect):
        _hook(connection.dialect)
    vars(connection).setdefault(_CHECKS, []).append(checks)
    _note_owner(connection)


def remove_checks(connection: sa.Connection, checks: IConnectionChecks) -> None:
    """Undo ``add_checks``. The connection may be closed."""
    vars(connection)[_CHECKS].remove(checks)


def _hook(dialect: sa.Dialect) -> None:
    with _hooking:
        if _HOOKED not in vars(dialect):
            context_class = dialect.execution_ctx_cls
            bases = (_CheckedContext, context_class)
            use_subclass(dialect, "execution_ctx_cls", type(context_class.__name__, bases, {}))
            wrap_method(dialect, "do_commit", _commit)
            vars(dialect)[_HOOKED] = True


def _note_owner(connection: sa.Connection) -> None:
    """``do_commit`` gets only the pool's proxy, which is new for each checkout, unlike its info."""
    pooled = connection.connection
    pooled.info[_OWNER_KEY] = (ref(pooled), ref(connection))


class _CheckedContext(DefaultExecutionContext):
    def pre_exec(self) -> None:
        # Unlike the dialect's do_execute, this also runs for a statement that a listener executes.
        connection = self.root_connection
        for checks in vars(connection).get(_CHECKS, ()):
            checks.check_statement(connection, self.statement)
            _note_owner(connection)  # it may have reconnected
        super().pre_exec()  # type: ignore[no-untyped-call]  # SQLAlchemy does not annotate it


def _commit(
    do_commit: Callable[[PoolProxiedConnection], None], pooled: PoolProxiedConnection
) -> None:
    owner = pooled.info.get(_OWNER_KEY)
    if owner is not None:
        pooled_ref, connection_ref = owner
        if pooled_ref() is pooled and (connection := connection_ref()) is not None:
            for checks in vars(connection)[_CHECKS]:
                checks.check_commit(connection)
    do_commit(pooled)
