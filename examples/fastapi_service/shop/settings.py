"""The settings of one process, from the SHOP_* environment variables that README.md lists."""

import attrs
from pragmatic_ddd_app import EnvironmentConfigurationSource, bind


@attrs.frozen(kw_only=True)
class Settings:
    # A URL can contain a password, which repr=False keeps out of errors and logs.
    database_url: str = attrs.field(default="sqlite:///shop.db", repr=False)
    broker_url: str | None = attrs.field(default=None, repr=False)
    cursor_secret: str = attrs.field(default="for-development-only", repr=False)
    topic: str | None = None
    roles: str = "write,relay,consume"


def load_settings() -> Settings:
    settings = bind(Settings, EnvironmentConfigurationSource(), prefix="shop")
    if settings.broker_url == "none":
        return attrs.evolve(settings, broker_url=None)
    # A deployment that has lost the variable would keep its events from the other services.
    if settings.broker_url is None and not settings.database_url.startswith("sqlite"):
        problem = "with a database server, set SHOP_BROKER_URL to the broker's URL, or to none"
        raise ValueError(problem)
    return settings
