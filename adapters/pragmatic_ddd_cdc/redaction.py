"""Keeps the secrets among a connector's properties out of output and errors."""

import re
from collections.abc import Mapping

from pragmatic_ddd_cdc.config import CdcConfig

_MASK = "********"
_SECRET_WORDS = "password|secret|token|credential"  # noqa: S105  # a pattern
# EventRouter's table.field.event.key names a column.
_SECRET_NAME = re.compile(rf"{_SECRET_WORDS}|(?<!\.event)\.key$|user\.info", re.IGNORECASE)
_PLACEHOLDER = re.compile(r"\$\{[^:}]+:[^}]+\}")
_JAAS_SECRET = re.compile(
    rf"""(?:{_SECRET_WORDS}|key)\w*\s*=\s*(?:"((?:\\.|[^"\\])+)"|'([^']+)'|([^\s;]+))""",
    re.IGNORECASE,
)


def masked(properties: Mapping[str, str]) -> dict[str, str]:
    """Replace each literal secret. Placeholders stay."""
    return {name: _MASK if _secrets(name, value) else value for name, value in properties.items()}


def redacted(text: str, settings: CdcConfig) -> str:
    """Remove the secrets in the settings from a text that Connect has sent."""
    properties = settings.extra_properties | {
        "database.password": settings.database_password,
        "connect.password": settings.connect_password or "",
    }
    secrets = [secret for name, value in properties.items() for secret in _secrets(name, value)]
    for secret in sorted(secrets, key=len, reverse=True):
        text = text.replace(secret, _MASK)
    return text


def _secrets(name: str, value: str) -> list[str]:
    """Return the literal secrets in a property."""
    found = [value] if value and _SECRET_NAME.search(name) else []
    if "jaas" in name.lower():
        # A line in which no secret is recognised is hidden as a whole.
        found = ["".join(groups) for groups in _JAAS_SECRET.findall(value)] or [value]
    return [secret for secret in found if secret and not _PLACEHOLDER.fullmatch(secret)]
