"""Deployment settings, read from environment variables.

SHIPPING_DATABASE_URL     sqlite:///shipping.db (default), postgresql+psycopg://…, mysql+pymysql://…
SHIPPING_BROKER_URL       the shop's broker; see examples/order_service/brokers.py
SHIPPING_CONSUMER_GROUP   shipping (default)
"""

from typing import Self

import attrs

from pragmatic_ddd.application.configuration import EnvironmentConfigurationSource, bind


@attrs.frozen(kw_only=True)
class Settings:
    """Settings of the service.

    Attributes:
        database_url: Database for shipments and the inbox. May contain a password.
        broker_url: Broker to consume from. May contain a password.
        consumer_group: Name of the consumer group.
    """

    database_url: str = attrs.field(default="sqlite:///shipping.db", repr=False)
    broker_url: str = attrs.field(repr=False)
    consumer_group: str = "fulfilment"

    @classmethod
    def from_environment(cls) -> Self:
        """Read the settings from environment variables.

        Raises:
            ConfigurationError: A setting is missing or invalid.
        """
        return bind(cls, EnvironmentConfigurationSource(), prefix="shipping")
