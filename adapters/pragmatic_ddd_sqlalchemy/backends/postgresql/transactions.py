"""How PostgreSQL locks, commits and isolates transactions."""

from pragmatic_ddd_sqlalchemy.backends.interfaces.transactions import (
    ITransactionRules,
)


class PostgreSqlTransactionRules(ITransactionRules):
    """The locking, commit and isolation behaviour of PostgreSQL.

    A commit whose wait for a standby is cut short is visible on the primary alone.
    """

    shows_unreplicated_commits = True
