"""Copies a group's positions from its broker, so that later backups and moves include them."""

from collections.abc import Iterator

from pragmatic_ddd._loggers import get_logger
from pragmatic_ddd.application.events.positions import stored_positions_of
from pragmatic_ddd.errors import ConfigurationError, InfrastructureError
from pragmatic_ddd.ports.positions import Position
from pragmatic_ddd_app.positions.first_positions import adopted_positions
from pragmatic_ddd_app.registry.subscriptions import Subscriptions
from pragmatic_ddd_app.registry.topic_starts import topic_starts

_logger = get_logger(__name__)


def broker_positions(
    manager: object, subscriptions: Subscriptions
) -> Iterator[tuple[str, dict[str, Position]]]:
    """Yield each consumed topic that the group has read. The first start decides the others."""
    if (broker := stored_positions_of(manager)) is None:
        return
    for topic, start in topic_starts(subscriptions.declared, subscriptions.topics_of).items():
        try:
            with broker.open(topic) as log:
                committed = log.committed()
                positions = committed and adopted_positions(log, topic, committed, start)
        except (ConfigurationError, InfrastructureError) as error:
            _logger.warning("the position in %s is left to the service's start: %s", topic, error)
        else:
            if positions:
                yield topic, positions
