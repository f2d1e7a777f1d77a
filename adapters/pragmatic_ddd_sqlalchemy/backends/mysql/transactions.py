"""How MySQL and MariaDB lock, commit and isolate transactions."""

import re
from contextlib import AbstractContextManager
from typing import Any

import sqlalchemy as sa
from sqlalchemy.exc import DBAPIError

from pragmatic_ddd_sqlalchemy.backends.connection_options import chosen_isolation_level
from pragmatic_ddd_sqlalchemy.backends.interfaces.transactions import (
    ITransactionRules,
)
from pragmatic_ddd_sqlalchemy.backends.mysql.errors import number_of
from pragmatic_ddd_sqlalchemy.backends.mysql.session_settings import IN_TRANSACTION
from pragmatic_ddd_sqlalchemy.backends.mysql.snapshot_isolation import without_snapshot_conflicts
from pragmatic_ddd_sqlalchemy.primitives.sql import COMMENTS

_TRANSACTION_IN_PROGRESS = 1568
# The common ones among the statements that cause an implicit commit.
_COMMIT = re.compile(
    rf"{COMMENTS}(?:COMMIT|BEGIN(?!\s+NOT)|START\s+TRANSACTION|ALTER|RENAME|TRUNCATE|GRANT|REVOKE"
    r"|(?:LOCK|ANALYZE|OPTIMIZE)\s+TABLES?"
    r"|(?:CREATE|DROP)(?!\s+(?:OR\s+REPLACE\s+)?(?:TEMPORARY|PREPARE)))\b",
    re.IGNORECASE | re.DOTALL,
)


class MySqlTransactionRules(ITransactionRules):
    """The locking, commit and isolation behaviour of MySQL and MariaDB.

    The default level is REPEATABLE READ, at which FOR UPDATE still reads the latest row.
    """

    locks_beyond_snapshot = True
    foreign_keys_block_updates = True
    commit_statements = _COMMIT
    drivers_without_reset = ("pymysql", "aiomysql")  # the others do not reveal a query

    def is_known_idle(self, connection: sa.PoolProxiedConnection) -> bool:
        driver: Any = connection.driver_connection
        # A query has no insert id, and the drivers do not read the flags that follow its rows.
        return driver.insert_id() is not None and not driver.server_status & IN_TRANSACTION

    def prefer_read_committed(self, connection: sa.Connection) -> bool:
        if chosen_isolation_level(connection):
            return True
        if connection.default_isolation_level != "REPEATABLE READ":  # chosen on the server
            return True
        try:
            # Unlike the execution option, this is a single statement, and needs no reset.
            connection.exec_driver_sql("SET TRANSACTION ISOLATION LEVEL READ COMMITTED")
        except DBAPIError as error:
            if number_of(error) != _TRANSACTION_IN_PROGRESS:
                raise
            return False
        return True

    def without_snapshot_conflicts(self, connection: sa.Connection) -> AbstractContextManager[None]:
        return without_snapshot_conflicts(connection)
