"""Detects a rollback, after which MySQL and MariaDB silently start a new transaction."""

import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.backends.interfaces.rollbacks import IRollbackRules, Rollback
from pragmatic_ddd_sqlalchemy.backends.mysql.errors import number_of

# Record changed since the snapshot, lock table full, deadlock.
_ROLLBACK_CODES = frozenset({1020, 1206, 1213})
# Lock wait timeout. It rolls back the transaction only with innodb_rollback_on_timeout.
_TIMEOUT_CODE = 1205


class MySqlRollbackRules(IRollbackRules):
    """Detects a rollback on MySQL and MariaDB by the error's number."""

    continues_after_rollback = True

    def rollback_by(self, connection: sa.Connection, error: BaseException | None) -> Rollback:
        number = number_of(error)
        if number in _ROLLBACK_CODES:
            return Rollback.YES
        return Rollback.MAYBE if number == _TIMEOUT_CODE else Rollback.NO

    def confirms_rollback(self, connection: sa.Connection) -> bool:
        return bool(connection.execute(sa.text("SELECT @@innodb_rollback_on_timeout")).scalar())
