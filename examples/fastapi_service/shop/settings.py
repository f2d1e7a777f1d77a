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
    return bind(Settings, EnvironmentConfigurationSource(), prefix="shop")
