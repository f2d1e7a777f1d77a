"""Connects an event manager to the positions in the application's database."""

from pragmatic_ddd.application.events.broker import broker_manager_of
from pragmatic_ddd.application.events.positions import stored_positions_of
from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd.ports import IEventManager
from pragmatic_ddd_app.positions.keeper import PositionKeeper
from pragmatic_ddd_app.positions.readers import topic_readers
from pragmatic_ddd_app.registry.subscriptions import Subscriptions
from pragmatic_ddd_app.registry.topic_starts import topic_starts
from pragmatic_ddd_sqlalchemy.deliveries.positions import PositionRows
from pragmatic_ddd_sqlalchemy.deliveries.transactions import ITransactions

SKIPPING_SETTING_FIX = 'remove it, and give the subscribers of other services\' topics start="now"'


def keeper_for(
    manager: IEventManager, subscriptions: Subscriptions, transactions: ITransactions
) -> PositionKeeper | None:
    """Return the keeper of a consumer's positions, or ``None`` if only its broker has them.

    Raises:
        ConfigurationError: A setting of the broker tries to decide where the group starts.
    """
    adapter = broker_manager_of(manager)
    broker = stored_positions_of(manager)
    if adapter is None or broker is None:
        return None
    if (setting := broker.skipping_setting) is not None:
        raise ConfigurationError([f"{unused_setting(setting)}: {SKIPPING_SETTING_FIX}"])
    rows = PositionRows(subscriptions.durable.tables, subscriptions.durable.group)
    starts = topic_starts(subscriptions.declared, subscriptions.topics_of)
    keeper = PositionKeeper(rows, transactions, broker, starts, topic_readers(subscriptions))
    adapter.internals.resume_with(keeper)
    return keeper


def unused_setting(setting: str) -> str:
    """Return the problem of a ``GroupPositions.skipping_setting``."""
    return f"{setting} applies only to subscribers that are wired by hand"
