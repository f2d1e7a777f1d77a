"""How PostgreSQL treats the application's own columns."""

from pragmatic_ddd_sqlalchemy.backends.interfaces.user_columns import IUserColumns


class PostgreSqlUserColumns(IUserColumns):
    """It follows standard SQL, and keeps numbers exact."""

    converts_time_zones = True
    has_jsonb = True
