"""Finds the settings of the Java framework's Spring Boot starter, which begin ``pragmatic-ddd.``.

They are reported and not read: a file that both frameworks share would otherwise change a running
service when it is upgraded.
"""

import re
from collections.abc import Collection, Iterator

from pragmatic_ddd.application.configuration.sources import (
    keys_of,
    origin_of,
    variable_of,
    variables_of,
)
from pragmatic_ddd.application.diagnosis import Problem, warning
from pragmatic_ddd.ports.configuration import IConfigurationSource

_KEY = re.compile(r"pragmatic[-_]?ddd\.(?P<rest>(?P<section>[^.]+)\..+)", re.IGNORECASE)
# Only the starter's own sections, because this library's variables have the same prefix.
_VARIABLE = re.compile(r"PRAGMATIC_?DDD_(?P<rest>(?P<section>OUTBOX|COMPENSATION)_.+)")
_RENAMED = {"outbox.publisher-pool-size": "outbox.eager.workers"}


def starter_problems(
    source: IConfigurationSource, valid: Collection[str], *, section: str | None = None
) -> Iterator[Problem]:
    """Yield a warning for each of the starter's settings, unless its replacement is set too.

    Args:
        source: The settings.
        valid: The keys that are read.
        section: Report only the settings under this prefix, such as ``outbox``.
    """
    keys = [(None, _KEY.fullmatch(str(key))) for key in keys_of(source)]
    variables = [(prefix, _VARIABLE.fullmatch(name)) for prefix, name in variables_of(source)]
    for variable_prefix, match in [*keys, *variables]:
        if match is None or section not in (None, match["section"].lower()):
            continue
        replacement = _replacement(match["rest"], valid)
        if replacement is not None and source.get(replacement) is not None:
            continue
        if variable_prefix is None:
            name = match.string + origin_of(source, match.string)
        else:
            name = variable_prefix + match.string
            replacement = replacement and variable_prefix + variable_of(replacement)
        yield warning(
            f"setting {name} is ignored, because only Java's Spring Boot starter reads its prefix",
            f"set {replacement}" if replacement else "remove it, or use a key of this library",
        )


def _replacement(name: str, valid: Collection[str]) -> str | None:
    """Return the key that has the effect of a name without the starter's prefix."""
    replacements = {key: key for key in valid} | _RENAMED
    for java_key, key in replacements.items():
        if _relaxed(java_key) == _relaxed(name):
            return key
    return None


def _relaxed(name: str) -> str:
    """Drop the separators and letter case, which Spring Boot ignores too."""
    return re.sub(r"[\W_]", "", name).lower()
