"""Keeps ``Application.service`` from taking over an outbox that another group's work depends on.

Without a broker, a relay stores deliveries only for its own group. A second group on the same
outbox table would therefore miss every event that the first one relays.
"""

import shlex
from collections.abc import Collection

import sqlalchemy as sa

from pragmatic_ddd.application.diagnosis import Problem
from pragmatic_ddd_app.wiring.outbox import Wiring
from pragmatic_ddd_sqlalchemy.operations.subscriber_status import has_tables
from pragmatic_ddd_sqlalchemy.sql import schema_of


def group_problems(
    connection: sa.Connection,
    wiring: Wiring,
    subscriptions: sa.Table,
    own_group: str | None,
    served_elsewhere: Collection[str],
) -> list[Problem]:
    """Return a problem for each group whose subscribers the service would leave behind."""
    service = wiring.messaging.service
    if service is None or own_group is None or not has_tables([subscriptions], connection):
        return []
    query = sa.select(subscriptions.c.consumer_group, subscriptions.c.subscriber).distinct()
    subscribers: dict[str, list[str]] = {}
    for group, subscriber in connection.execute(query):
        if group != own_group and group not in served_elsewhere:
            subscribers.setdefault(group, []).append(subscriber)
    outbox = wiring.store.table
    groups = set(subscribers)
    # A subscription does not name its outbox, so other groups count only if there is just one.
    if groups and (wiring.messaging.has_broker or _has_other_outbox(outbox, connection)):
        groups &= {outbox.name, service.name}
    return [_left_behind(group, subscribers[group], own_group) for group in sorted(groups)]


def _has_other_outbox(outbox: sa.Table, connection: sa.Connection) -> bool:
    tables = sa.inspect(connection).get_multi_columns(schema_of(outbox, connection))
    expected = {column.name for column in outbox.columns}
    return any(
        name != outbox.name and expected <= {column["name"] for column in columns}
        for (_, name), columns in tables.items()
    )


def _left_behind(group: str, subscribers: Collection[str], own_group: str) -> Problem:
    return Problem(
        f"group {group!r} has subscribers on this database ({', '.join(sorted(subscribers))}), "
        f"whose work would be left behind, because this service uses group {own_group!r}",
        f"if they are this service's, either pass group={group!r}, or stop the service and run "
        f"`pragmatic-ddd subscribers move --from-group {shlex.quote(group)}`. If they are those "
        "of another bounded context in this program, use one Application with a Router for each "
        "context. If they are a separate service's, give each service its own outbox table with "
        f"store=; if they already have, add {group} to durable.served-elsewhere",
    )
