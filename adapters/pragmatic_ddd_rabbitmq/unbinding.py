"""Removes the bindings of events that a group no longer consumes."""

import contextlib
from collections.abc import Sequence

from amqp.exceptions import AMQPError, NotFound

from pragmatic_ddd.errors import ConfigurationError, InfrastructureError
from pragmatic_ddd_rabbitmq.config import RabbitMqConfig
from pragmatic_ddd_rabbitmq.diagnosis import connected
from pragmatic_ddd_rabbitmq.errors import LinkLostError
from pragmatic_ddd_rabbitmq.topology import Binding, spare_channel


def unbind(config: RabbitMqConfig, bindings: Sequence[Binding]) -> None:
    """Remove those of these bindings that exist, or raise ``InfrastructureError``."""
    group = config.consumer_group
    if group is None:
        return
    try:
        with connected(config) as link:
            for binding in bindings:
                with contextlib.suppress(NotFound), spare_channel(link.channel) as spare:
                    spare.exchange_unbind(group, binding.exchange, binding.routing_key)
    except (AMQPError, LinkLostError, ConfigurationError) as error:
        raise InfrastructureError(f"cannot unbind group {group} on RabbitMQ: {error}") from error
