"""Detects a rollback, after which SQLite commits each further statement."""

import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.backends.interfaces.rollbacks import IRollbackRules, Rollback
from pragmatic_ddd_sqlalchemy.backends.sqlite.unprepared import has_nothing_to_lose, is_unprepared


class SqliteRollbackRules(IRollbackRules):
    """Detects a rollback on SQLite by asking the driver whether a transaction is open."""

    continues_after_rollback = True

    def rollback_by(self, connection: sa.Connection, error: BaseException | None) -> Rollback:
        if has_nothing_to_lose(connection):
            return Rollback.NO
        driver = connection.connection.driver_connection
        return Rollback.NO if getattr(driver, "in_transaction", True) else Rollback.YES

    def begins_late(self, connection: sa.Connection) -> bool:
        if is_unprepared(connection.dialect):
            return False  # such an engine tracks whether it has begun
        return getattr(connection.connection.driver_connection, "isolation_level", None) is not None
