"""Gives PostgreSQL's planner the statistics that autovacuum would collect within a minute.

A benchmark's tables are too new to have any, and some contenders get much slower plans without.
"""

import sqlalchemy as sa

# Autovacuum skips a table that has never had a row, and the planner assumes that it will grow.
_USED_TABLES = "SELECT relid::regclass FROM pg_stat_user_tables WHERE pg_relation_size(relid) > 0"


def analyze_used_tables(url: str | sa.URL) -> None:
    """Analyze the tables that have had rows. Do nothing unless the database is PostgreSQL."""
    url = sa.make_url(url)
    if url.get_backend_name() != "postgresql":
        return
    engine = sa.create_engine(url.set(drivername="postgresql+psycopg"), poolclass=sa.NullPool)
    with engine.begin() as connection:
        for table in connection.exec_driver_sql(_USED_TABLES).scalars().all():
            connection.exec_driver_sql(f"ANALYZE {table}")
