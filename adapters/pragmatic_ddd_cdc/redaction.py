"""Keeps the secrets among a connector's properties out of output and errors."""

import re
from collections.abc import Mapping

from pragmatic_ddd_cdc.config import CdcConfig

_MASK = "********"
_SECRET_NAME = re.compile(r"password|secret|token|credential|jaas|\.key$|user\.info", re.IGNORECASE)
_PLACEHOLDER = re.compile(r"\$\{[^:}]+:[^}]+\}")
_JAAS_PASSWORD = re.compile(r"""password\s*=\s*["']([^"']+)""")


def masked(properties: Mapping[str, str]) -> dict[str, str]:
    """Replace each literal secret. Placeholders stay."""
    return {name: _MASK if _is_secret(name, value) else value for name, value in properties.items()}


def redacted(text: str, settings: CdcConfig) -> str:
    """Remove the secrets in the settings from a text that Connect has sent."""
    properties = settings.extra_properties | {
        "database.password": settings.database_password,
        "connect.password": settings.connect_password or "",
    }
    secrets = [value for name, value in properties.items() if _is_secret(name, value)]
    secrets += _JAAS_PASSWORD.findall(" ".join(secrets))
    for secret in sorted(secrets, key=len, reverse=True):
        text = text.replace(secret, _MASK)
    return text


def _is_secret(name: str, value: str) -> bool:
    return bool(value and _SECRET_NAME.search(name) and not _PLACEHOLDER.fullmatch(value))
