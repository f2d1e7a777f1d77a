"""The rules for topic names and messages that both adapters check before they send."""

import functools
import re
from typing import Final

from pragmatic_ddd._plain_text import short_repr

MAX_TOPIC_LENGTH: Final = 127

_TOPIC = re.compile(r"[%a-zA-Z0-9_-]+")
_SYSTEM_TOPICS = frozenset(
    {
        "OFFSET_MOVED_EVENT",
        "SCHEDULE_TOPIC_XXXX",
        "SELF_TEST_TOPIC",
        "TBW102",
        "TRANS_CHECK_MAX_TIME_TOPIC",
    }
)
_SYSTEM_PREFIXES = ("RMQ_SYS_", "rmq_sys_", "%RETRY%", "%DLQ%")


class RejectedMessageError(ValueError):
    """A message violates a limit of RocketMQ, so no retry can succeed."""


@functools.lru_cache(maxsize=1024)  # errors are not cached
def checked_topic(topic: str) -> str:
    """Validate a topic name and return it. Use this as a topic resolver's ``broker_rule``.

    Raises:
        ValueError: The name is invalid or reserved.
    """
    if len(topic) > MAX_TOPIC_LENGTH or not _TOPIC.fullmatch(topic):
        raise RejectedMessageError(
            f"topic {short_repr(topic)}: must be 1 to {MAX_TOPIC_LENGTH} letters, digits, '%', '_' "
            "or '-'"
        )
    if topic in _SYSTEM_TOPICS or topic.startswith(_SYSTEM_PREFIXES):
        raise RejectedMessageError(f"topic {short_repr(topic)} is reserved by RocketMQ")
    return topic


def check_body(body: bytes, max_bytes: int, *, allow_nul: bool) -> None:
    """Reject a body that is empty or too large, or that librocketmq's consumers would truncate."""
    if not body:
        raise RejectedMessageError("body: must not be empty")
    if len(body) > max_bytes:
        raise RejectedMessageError(f"body: {len(body)} bytes, at most {max_bytes} can be sent")
    if not allow_nul and b"\0" in body:
        raise RejectedMessageError(
            "body: contains a NUL byte, at which consumers that use librocketmq truncate it"
        )


def check_word(what: str, text: str) -> None:
    """Reject a text that is empty or contains whitespace."""
    if text.split() != [text]:
        raise RejectedMessageError(
            f"{what} {short_repr(text)}: must be one word, without whitespace"
        )


def check_text(what: str, text: str, control: re.Pattern[str]) -> None:
    """Reject a text with a lone surrogate, or a character that ``control`` matches."""
    if control.search(text):
        raise RejectedMessageError(f"{what} {short_repr(text)}: contains a control character")
    try:
        text.encode()
    except UnicodeEncodeError as error:
        raise RejectedMessageError(
            f"{what} {short_repr(text)}: cannot be encoded as UTF-8"
        ) from error
