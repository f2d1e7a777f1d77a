"""Deployment settings, read from the SHIPPING_* environment variables that README.md lists."""

from typing import Self

import attrs

from pragmatic_ddd.application.configuration import EnvironmentConfigurationSource, bind


@attrs.frozen(kw_only=True)
class Settings:
    """Settings of the service.

    Attributes:
        database_url: Database for shipments and received events. May contain a password.
        broker_url: Broker to consume from. May contain a password.
        topic: The topic that the shop publishes to.
        consumer_group: Name of the consumer group.
    """

    database_url: str = attrs.field(default="sqlite:///shipping.db", repr=False)
    broker_url: str = attrs.field(repr=False)
    topic: str = "shop-orders"
    consumer_group: str = "fulfilment"

    @classmethod
    def from_environment(cls) -> Self:
        """Read the settings from environment variables.

        Raises:
            ConfigurationError: A setting is missing or invalid.
        """
        return bind(cls, EnvironmentConfigurationSource(), prefix="shipping")
