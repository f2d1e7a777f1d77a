"""What MySQL and MariaDB do to the application's own tables when a row is deleted."""

from pragmatic_ddd_sqlalchemy.backends.interfaces.user_tables import IUserTables


class MySqlUserTables(IUserTables):
    """Finds the foreign keys to an application's table on MySQL and MariaDB.

    It ignores the keys of other databases, because MariaDB would open every table for them.
    """
