"""Makes a PostgreSQL commit wait for the synchronous standbys, although it changes nothing.

A commit whose wait is cut short, by a terminated session or a restart, is visible on the primary
alone. A retry would find its rows, drop the event as a duplicate and acknowledge it, and a failover
would then lose the event. PostgreSQL waits only for a transaction that has written to the WAL, and
that wait covers all earlier commits.

With ``AFTER_SYNC``, MySQL and MariaDB show a commit only after a replica has received it. On
MariaDB, KILL would cut that wait short, so ``timeouts`` never sends it to a committing session.
"""

from typing import Any

import sqlalchemy as sa


def replication_barrier(query: sa.Select[*tuple[Any, ...]]) -> sa.Select[*tuple[Any, ...]]:
    """Return a query that writes to the WAL by locking one of the rows that ``query`` finds.

    ``FOR KEY SHARE`` is the weakest lock: it blocks no update that leaves the keys unchanged.
    """
    return query.limit(1).with_for_update(read=True, key_share=True)
