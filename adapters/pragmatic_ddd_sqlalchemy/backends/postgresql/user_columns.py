"""How PostgreSQL treats the application's own columns."""

from pragmatic_ddd_sqlalchemy.backends.interfaces.user_columns import IUserColumns


class PostgreSqlUserColumns(IUserColumns):
    """The rules for the application's columns on PostgreSQL: standard SQL, with exact numbers."""

    converts_time_zones = True
    has_jsonb = True
