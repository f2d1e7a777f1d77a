"""Moves subscriptions, and the other rows whose key is a group and a subscriber."""

import json
from collections.abc import Sequence

import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.operations.moving.names import Rename, SubscriberKey, belongs_to
from pragmatic_ddd_sqlalchemy.tables import BURST_DDL, DDL, RATE_LIMIT_DDL


def move_subscriptions(
    connection: sa.Connection, table: sa.Table, source: SubscriberKey, target: SubscriberKey
) -> None:
    """Move them. The options of an existing target stay, and so does a pause of either."""
    is_source = belongs_to(table, [source])
    is_target = belongs_to(table, [target])
    paused = sa.select(sa.func.max(table.c.is_paused)).where(is_source | is_target)
    is_paused = connection.scalar(paused)
    existing = connection.scalars(sa.select(table.c.event_type).where(is_target)).all()
    connection.execute(sa.delete(table).where(is_source, table.c.event_type.in_(existing)))
    update = sa.update(table).where(is_source | is_target)
    connection.execute(update.values(**target._asdict(), is_paused=is_paused))


def rename_dependency(connection: sa.Connection, table: sa.Table, group: str, name: Rename) -> None:
    """Replace a name in the ``depends_on`` of a group's subscriptions."""
    in_group = table.c.consumer_group == group
    for stored in set(connection.scalars(sa.select(table.c.depends_on).where(in_group))):
        names = set(json.loads(stored))
        if name.old in names:
            renamed = json.dumps(sorted((names - {name.old}) | {name.new}))
            update = sa.update(table).where(in_group, table.c.depends_on == stored)
            connection.execute(update.values(depends_on=renamed))


def move_state(
    connection: sa.Connection,
    tables: Sequence[sa.Table],
    source: SubscriberKey,
    target: SubscriberKey,
    *,
    is_registered: bool,
) -> None:
    """Move a subscriber's row in each table, unless a registered target has its own.

    Of two rate limits, the one that is booked further ahead stays, with its burst. The other would
    allow calls that have already been made.
    """
    keeps_source_limit = any(
        _source_has_later_turn(connection, table, source, target)
        for table in tables
        if table.info[DDL] == RATE_LIMIT_DDL
    )
    for table in tables:
        is_source = belongs_to(table, [source])
        is_target = belongs_to(table, [target])
        replaces_target = keeps_source_limit and table.info[DDL] in (RATE_LIMIT_DDL, BURST_DDL)
        if replaces_target or not is_registered:  # a removed subscriber may have left its row
            connection.execute(sa.delete(table).where(is_target))
        if connection.execute(sa.select(table).where(is_target)).first():
            connection.execute(sa.delete(table).where(is_source))
        else:
            connection.execute(sa.update(table).where(is_source).values(target._asdict()))


def _source_has_later_turn(
    connection: sa.Connection, rate_limits: sa.Table, source: SubscriberKey, target: SubscriberKey
) -> bool:
    """Return whether both have booked a call, and the source's last turn is the later one."""
    last_turn = sa.select(rate_limits.c.last_turn_at)
    source_turn = connection.scalar(last_turn.where(belongs_to(rate_limits, [source])))
    target_turn = connection.scalar(last_turn.where(belongs_to(rate_limits, [target])))
    return source_turn is not None and target_turn is not None and source_turn > target_turn
