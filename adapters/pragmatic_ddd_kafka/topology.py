"""Topic names: validation, and the topics that belong to a consumer group."""

import re
from typing import Final

from pragmatic_ddd._plain_text import short_repr

MAX_TOPIC_LENGTH: Final = 249

_TOPIC = re.compile(r"[a-zA-Z0-9._-]+")
_INTERNAL = frozenset(
    {"__consumer_offsets", "__transaction_state", "__share_group_state", "__cluster_metadata"}
)


def checked_topic(topic: str) -> str:
    """Validate a topic name and return it. Use this as a topic resolver's ``broker_rule``.

    Raises:
        ValueError: The name is invalid or reserved.
    """
    if len(topic) > MAX_TOPIC_LENGTH or not _TOPIC.fullmatch(topic) or topic in {".", ".."}:
        raise ValueError(
            f"topic {short_repr(topic)}: must be 1 to {MAX_TOPIC_LENGTH} letters, digits, '.', '_' "
            "or '-', and not '.' or '..'"
        )
    if topic in _INTERNAL:
        raise ValueError(f"topic {short_repr(topic)} is reserved by Kafka")
    return topic


def dead_letter_topic(group: str) -> str:
    """Return the group's dead-letter topic."""
    return f"{group}-dead-letter"


def delay_topic(group: str) -> str:
    """Return the topic for the group's delayed copies."""
    return f"{group}-delay"
