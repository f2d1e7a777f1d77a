"""Rejects a set-up that cannot deliver events, at its start and in ``doctor``."""

from collections.abc import Collection, Iterator

import sqlalchemy as sa

from pragmatic_ddd.application.diagnosis import Problem
from pragmatic_ddd_app.registry.subscriptions import Subscriptions
from pragmatic_ddd_app.wiring.outbox import Wiring
from pragmatic_ddd_sqlalchemy.deliveries.removals import Removals
from pragmatic_ddd_sqlalchemy.statements.table_access import has_tables


def setup_problems(wiring: Wiring, roles: Collection[str]) -> Iterator[Problem]:
    """Find the arguments with which a process with these roles cannot send."""
    if roles and wiring.store.has_single_connection:
        yield Problem(
            "engine has a single connection (in-memory SQLite or StaticPool), which background "
            "threads cannot share",
            "use a file, as in sqlite:///shop.db, or in tests the outbox_tester fixture",
        )
    if roles and wiring.messaging.misses_broker:
        yield Problem(
            "topic is set, but broker is None, so no other service gets events",
            "pass the broker's URL, or roles=[] to keep the events in the outbox",
        )


def discarding_worker_problems(
    wiring: Wiring, subscriptions: Subscriptions, connection: sa.Connection
) -> list[Problem]:
    """Find a worker whose only effect would be to mark events as sent."""
    if not subscriptions.lacks_recipients or wiring.store.archive is not None:
        return []
    durable = subscriptions.durable
    # After a rollback of the first subscriber, its events are still stored for it.
    table = durable.tables.subscriptions
    is_subscribed = sa.exists().where(table.c.consumer_group == durable.group)
    if has_tables([table], connection) and connection.scalar(sa.select(is_subscribed)):
        return []
    # A worker that was running when its last subscriber was removed must be able to restart.
    if Removals(durable.tables, durable.group).has_any(connection):
        return []
    return [
        Problem(
            "the application has no subscriber and no broker, so a worker would mark its events "
            "as sent without delivering them",
            "pass its routers as Application.service(routers=[...]), and import the modules that "
            "declare their subscribers. If it has none yet, run no worker, and pass "
            "--roles write to doctor",
        )
    ]
