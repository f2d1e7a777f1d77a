"""Deployment settings, read from the SHOP_* environment variables that README.md lists."""

import datetime as dt
from typing import Literal, Self

import attrs

from pragmatic_ddd.application.configuration import EnvironmentConfigurationSource, bind


@attrs.frozen(kw_only=True)
class Settings:
    """The settings of one process.

    Attributes:
        service: The service to run, or ``all``.
        database_url: A SQLAlchemy URL with an async driver. May contain a password.
        broker_url: Broker URL, or ``None`` for in-process subscribers. May contain a password.
        topic: The topic of all events, and the prefix of the consumer groups.
        payment_timeout: How long a customer has to pay.
        roles: What an API process does besides storing events; see ``Application``.
    """

    service: str = attrs.field(
        default="all", validator=attrs.validators.in_(("all", "orders", "payments", "shipping"))
    )
    database_url: str = attrs.field(default="sqlite+aiosqlite:///shop.db", repr=False)
    broker_url: str | None = attrs.field(default=None, repr=False)
    topic: str = "shop"
    payment_timeout: dt.timedelta = dt.timedelta(minutes=30)
    roles: str = "write,relay,consume"

    @property
    def application_name(self) -> str:
        """The name, which is also the consumer group."""
        # Without a broker, the services share one outbox, so they are one application.
        return f"{self.topic}-{self.service}" if self.broker_url else "shop"

    @property
    def start(self) -> Literal["earliest"] | None:
        """Where a new service begins to read, if its broker lets it choose."""
        has_choice = not (self.broker_url or "").startswith(("amqp", "rocketmq+grpc"))
        return "earliest" if has_choice else None

    def runs(self, service: str) -> bool:
        return self.service in ("all", service)

    @classmethod
    def from_environment(cls) -> Self:
        """Read the settings from environment variables.

        Raises:
            ConfigurationError: A setting is missing or invalid.
        """
        return bind(cls, EnvironmentConfigurationSource(), prefix="shop")
