"""Deployment settings, read from the SHOP_* environment variables that README.md lists."""

from typing import Self

import attrs

from pragmatic_ddd.application.configuration import EnvironmentConfigurationSource, bind


@attrs.frozen(kw_only=True)
class Settings:
    """Settings shared by all processes of the service.

    Attributes:
        database_url: A SQLAlchemy URL with an async driver. May contain a password.
        broker_url: Broker URL, or ``None`` for in-process subscribers. May contain a password.
        topic: A single topic, which keeps each order's events in sequence on the broker.
        consumer_group: Name of the consumer group.
        roles: What an API process does besides storing events; see ``Application``.
    """

    database_url: str = attrs.field(default="sqlite+aiosqlite:///orders.db", repr=False)
    broker_url: str | None = attrs.field(default=None, repr=False)
    topic: str = "shop-orders"
    consumer_group: str = "warehouse"
    roles: str = "write,relay,consume"

    @classmethod
    def from_environment(cls) -> Self:
        """Read the settings from environment variables.

        Raises:
            ConfigurationError: A setting is missing or invalid.
        """
        return bind(cls, EnvironmentConfigurationSource(), prefix="shop")
