"""Finds out at the start whether a process's database user may store deliveries.

A sender that may not would publish its rows, and then fail to mark them as sent.
"""

import sqlalchemy as sa

from pragmatic_ddd._loggers import get_logger
from pragmatic_ddd.application.diagnosis import Problem
from pragmatic_ddd.application.outbox.sending.store_calls import with_limits
from pragmatic_ddd.ports import PublishPath
from pragmatic_ddd_app.wiring.outbox import Wiring
from pragmatic_ddd_sqlalchemy.backends.interfaces.doctor import IServerChecks
from pragmatic_ddd_sqlalchemy.connections.timeouts import interruptible
from pragmatic_ddd_sqlalchemy.durable.tables import DurableTables
from pragmatic_ddd_sqlalchemy.errors import translated
from pragmatic_ddd_sqlalchemy.operations.doctor import server_checks

_logger = get_logger(__name__)

_Needs = dict[sa.Table, tuple[str, ...]]


def missing_grants(server: IServerChecks, wiring: Wiring, tables: DurableTables) -> list[Problem]:
    """Return the privileges that a sender lacks, each with its GRANT statement.

    Raises:
        OutboxStoreError: The database is unavailable.
    """
    internals = wiring.store.internals
    needs: _Needs = dict.fromkeys(tables.of_subscribers, ("SELECT", "INSERT", "UPDATE"))
    if internals.destination is not None:
        needs[internals.destination.table] = ("SELECT", "INSERT")

    def probe(engine: sa.Engine) -> list[Problem]:
        with translated(), interruptible(engine), engine.connect() as connection:
            return _probe(server, needs, connection)

    pool = internals.transactions.pool
    metrics = wiring.messaging.metrics
    return with_limits(pool, wiring.relay_config, metrics, PublishPath.RELAY).run(probe)


def _probe(server: IServerChecks, needs: _Needs, connection: sa.Connection) -> list[Problem]:
    problems: list[Problem] = []
    for table, privileges in needs.items():
        try:
            problems += server_checks.grant_problems(server, table, privileges, connection)
        except server_checks.CheckSkippedError:
            continue  # the check of the schema reports a missing table
        except sa.exc.DBAPIError as error:
            if error.connection_invalidated:
                raise
            # An outdated table fails the probe, and so does a proxy that rejects EXPLAIN.
            _logger.debug("could not check the grants on %s: %s", table.name, error.orig)
    return problems
