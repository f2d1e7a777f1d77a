"""PostgreSQL's parts of an operator's queries."""

import datetime as dt

import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.backends.interfaces.operations import IOperationsSql

_DISABLED = ("enable_seqscan", "enable_bitmapscan", "enable_hashjoin", "enable_mergejoin", "jit")


class PostgreSqlOperationsSql(IOperationsSql):
    """The SQL for an operator's queries on PostgreSQL.

    Settings take the place of index hints, and times have a time zone.
    """

    def prefer_indexes(self, connection: sa.Connection) -> None:
        for setting in _DISABLED:
            connection.exec_driver_sql(f"SET LOCAL {setting} = off")

    def comparable_time(self, moment: dt.datetime) -> dt.datetime:
        return moment
