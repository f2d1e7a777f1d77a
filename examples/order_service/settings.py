"""Deployment settings, read from environment variables.

SHOP_DATABASE_URL             sqlite:///orders.db (default), postgresql+psycopg://…, mysql+pymysql://…
SHOP_BROKER_URL               see brokers.py; if unset, subscribers run in the publishing process
SHOP_CONSUMER_GROUP           required by the consumer process

The outbox.* settings also come from the environment, for example OUTBOX_POLL_INTERVAL=1s.
"""

from typing import Self

import attrs

from pragmatic_ddd.application.configuration import EnvironmentConfigurationSource, bind


@attrs.frozen(kw_only=True)
class Settings:
    """Settings shared by all processes of the service.

    Attributes:
        database_url: Database for orders and the outbox. May contain a password.
        broker_url: Broker URL, or ``None`` for in-process subscribers. May contain a password.
        consumer_group: Name of the consumer group.
    """

    database_url: str = attrs.field(default="sqlite:///orders.db", repr=False)
    broker_url: str | None = attrs.field(default=None, repr=False)
    consumer_group: str | None = None

    @classmethod
    def from_environment(cls) -> Self:
        """Read the settings from environment variables.

        Raises:
            ConfigurationError: A setting is missing or invalid.
        """
        return bind(cls, EnvironmentConfigurationSource(), prefix="shop")
