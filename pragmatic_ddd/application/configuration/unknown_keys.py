"""Warnings for keys and environment variables that look like settings but are never read.

Names are compared in one form, ``OUTBOX_BATCH_SIZE``, so the rules are the same for every source.
"""

import difflib
import logging
import re
from collections.abc import Collection

from pragmatic_ddd.application.configuration.environment import variable_of
from pragmatic_ddd.application.configuration.listing import keys_of, origin_of, variables_of
from pragmatic_ddd.ports.configuration import IConfigurationSource

_logger = logging.getLogger(__name__)

# Every unknown name under these is reported. Other prefixes are shared with other software
# (KAFKA_HEAP_OPTS) or other config classes, so only near misses are.
_RESERVED = ("OUTBOX", "OUTBOX_EAGER", "EVENT_LOCAL")
_BUILT_IN = (*_RESERVED, "KAFKA", "RABBITMQ", "REDIS", "ROCKETMQ", "ROCKETMQ_GRPC")
# Kubernetes sets these for every service, such as one named outbox-relay.
_SERVICE_LINK = re.compile(r"_(SERVICE_HOST$|SERVICE_PORT|PORT$|PORT_\d)")
_NEAR = 0.8


def warn_of_unknown_keys(
    source: IConfigurationSource,
    prefix: str,
    valid: Collection[str],
    *,
    reported: Collection[str] = (),
) -> None:
    """Log each name that seems meant for a config, with the nearest valid key and no value.

    Args:
        source: The settings.
        prefix: The prefix of the config.
        valid: All keys of the config.
        reported: Keys to skip because they cause an error.
    """
    for key in map(str, keys_of(source)):
        if key in valid or key in reported:
            continue
        if key == prefix and isinstance(source.get(key), list):
            _logger.warning(
                "setting %s%s is ignored: expected a table, got a list; in TOML write [%s]",
                key,
                origin_of(source, key),
                key,
            )
        elif nearest := _intended_key(key, prefix, valid):
            warn_of_unknown_key(key + origin_of(source, key), nearest)
    variables = set(map(variable_of, valid))
    for start, name in variables_of(source):
        if name in variables or _SERVICE_LINK.search(name):
            continue
        if nearest := _intended_key(name, prefix, valid):
            warn_of_unknown_key(start + name, f"{start}{variable_of(nearest)} ({nearest})")


def warn_of_unknown_key(name: str, nearest: str) -> None:
    """Log one unknown name."""
    _logger.warning("unknown setting %s is ignored; the nearest valid key is %s", name, nearest)


def _intended_key(name: str, prefix: str, valid: Collection[str]) -> str | None:
    name, start = _normalized(name), _normalized(prefix)
    owner = max((each for each in _BUILT_IN if name.startswith(f"{each}_")), key=len, default="")
    if len(owner) > len(start):
        return None
    keys = {_normalized(key.removeprefix(prefix)): key for key in valid}
    ending = max((each for each in keys if name.endswith(f"_{each}")), key=len, default="")
    if name.startswith(f"{start}_"):
        rest = name.removeprefix(f"{start}_")
        if ending and ending != rest and start not in _RESERVED:
            return None  # the same class under a longer prefix, such as kafka.eu.client-id
        near = difflib.get_close_matches(rest, keys, 1, 0 if start in _RESERVED else _NEAR)
        return keys[near[0]] if near else None
    table = name.removesuffix(f"_{ending}")
    if ending and not table.startswith(start):
        is_misspelt = difflib.get_close_matches(table, _BUILT_IN, 1, _NEAR) == [start]
        if is_misspelt and not table.endswith(start):
            return keys[ending]
    return None


def _normalized(name: str) -> str:
    return re.sub(r"[\W_]+", "_", name).strip("_").upper()
