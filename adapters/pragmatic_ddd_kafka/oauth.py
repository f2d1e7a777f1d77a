"""SASL/OAUTHBEARER tokens from a callback of the application."""

import logging
import time
from collections.abc import Callable, Mapping
from typing import TypeAlias

from pragmatic_ddd.domain.callables import check_synchronous
from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd_kafka.client_properties import Properties
from pragmatic_ddd_kafka.config import KafkaConfig
from pragmatic_ddd_kafka.extra_settings import extra_settings

OAuthToken: TypeAlias = tuple[str, float] | tuple[str, float, str, dict[str, str]]
OAuthCallback: TypeAlias = Callable[[str | None], OAuthToken]

_logger = logging.getLogger(__name__)

_LATEST_EXPIRY = 1e11  # a later one is in milliseconds, and the token would never be refreshed


def oauth_properties(config: KafkaConfig, callback: OAuthCallback | None) -> Properties:
    """Return the client properties that install the callback, if there is one.

    Raises:
        ConfigurationError: The callback conflicts with the settings, or no token can be obtained.
        TypeError: The callback is an ``async def``.
    """
    settings = extra_settings(config.client_settings)
    is_needed = config.sasl_mechanism == "OAUTHBEARER" and not _has_token_source(settings)
    if callback is None:
        if is_needed:
            problem = (
                "kafka.sasl-mechanism = OAUTHBEARER needs a token source: pass oauth_callback to "
                "KafkaEventManager, or add sasl.oauthbearer.method=oidc to kafka.client-settings"
            )
            raise ConfigurationError([problem])
        return {}
    check_synchronous("oauth_callback", callback)
    if not is_needed:
        problem = (
            f"oauth_callback needs kafka.sasl-mechanism = OAUTHBEARER (got "
            f"{config.sasl_mechanism}) and no other token source in kafka.client-settings"
        )
        raise ConfigurationError([problem])
    return {"oauth_cb": lambda argument: _fetch_token(callback, argument)}


def _has_token_source(settings: Mapping[str, str]) -> bool:
    is_oidc = settings.get("sasl.oauthbearer.method", "").lower() == "oidc"
    unsecured = settings.get("enable.sasl.oauthbearer.unsecure.jwt", "").lower()
    return is_oidc or unsecured in {"true", "t", "1"}


def _fetch_token(callback: OAuthCallback, argument: str | None) -> OAuthToken:
    try:
        token = callback(argument)
        _check_token(token)
    except Exception:  # the client schedules a retry but discards the exception
        _logger.exception("oauth_callback failed; the Kafka client will call it again")
        raise
    return token


def _check_token(token: object) -> None:
    match token:
        case tuple([str(), int() | float() as expiry, *_]):
            if not time.time() < expiry < _LATEST_EXPIRY:
                raise ValueError(f"expected a future expiry in seconds since 1970, got {expiry}")
        case _:
            raise TypeError(f"expected a tuple (str, float), got {type(token).__name__}")
