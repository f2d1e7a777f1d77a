"""Counts what a server reads for one test, even while other suites use that server."""

import contextlib

import sqlalchemy as sa

# The pages reveal a scan of an index that rejects its entries without returning them.
_POSTGRESQL_READS = """
SELECT (SELECT sum(seq_tup_read) FROM pg_stat_user_tables)
    + (SELECT sum(idx_tup_read) FROM pg_stat_user_indexes)
    + (SELECT sum(idx_blks_hit + idx_blks_read) FROM pg_statio_user_indexes)
"""
# Unlike Handler_read_next, Rows_read leaves out information_schema, which lists other suites.
_MARIADB_READS = """
SHOW SESSION STATUS
WHERE variable_name IN ('Rows_read', 'Handler_icp_attempts', 'Handler_icp_match')
"""


class ReadCounter:
    """Collects the counters of every connection when it returns to its pool.

    Attributes:
        transactions: How often a connection has been returned.
    """

    def __init__(self, engine):
        self.transactions = 0
        self._engine = engine
        self._reads_by_connection = {}

    @contextlib.contextmanager
    def listening(self):
        sa.event.listen(sa.Pool, "checkin", self._collect)
        try:
            yield self
        finally:
            sa.event.remove(sa.Pool, "checkin", self._collect)

    def total(self):
        """Return the rows read so far; on PostgreSQL, plus the index pages."""
        if self._engine.name != "postgresql":
            return sum(self._reads_by_connection.copy().values())
        with self._engine.connect() as connection:
            return int(connection.exec_driver_sql(_POSTGRESQL_READS).scalar_one())

    def _collect(self, driver_connection, _record):
        if driver_connection is None:  # it has been invalidated
            return
        with contextlib.closing(driver_connection.cursor()) as cursor:
            if self._engine.name == "postgresql":
                cursor.execute("SELECT pg_stat_force_next_flush()")
                driver_connection.commit()
            else:
                cursor.execute(_MARIADB_READS)
                counters = {name: int(value) for name, value in cursor.fetchall()}
                rejected = counters["Handler_icp_attempts"] - counters["Handler_icp_match"]
                reads = counters["Rows_read"] + rejected
                self._reads_by_connection[driver_connection.thread_id()] = reads
        self.transactions += 1
