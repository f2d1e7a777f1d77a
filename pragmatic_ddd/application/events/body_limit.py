"""The size limit for received events. Parsing a body takes many times its size in memory."""

from typing import Final

from pragmatic_ddd.application.payloads import body_of
from pragmatic_ddd.errors import EventDeserializationError
from pragmatic_ddd.ports.outbox_message import OutboxMessage

# Twice the size that a commit accepts by default.
MAX_RECEIVED_BYTES: Final = 8 * 1024 * 1024


def received_limit(config: object) -> int | None:
    """Return the limit for an event manager's config: at least the size that it sends.

    Without ``largest_body_bytes``, a limit could not be raised, so the adapter applies its own.
    """
    sent_bytes: int | None = getattr(config, "largest_body_bytes", None)
    if sent_bytes is None:
        return MAX_RECEIVED_BYTES if hasattr(config, "largest_body_bytes") else None
    return max(MAX_RECEIVED_BYTES, sent_bytes)


def check_received_size(message: OutboxMessage, limit_bytes: int | None, where: str) -> None:
    """Raise ``EventDeserializationError`` if the body of a received event exceeds a limit."""
    # The stored form is never shorter than the body, so most events need no decoding.
    if limit_bytes is None or len(message.payload) <= limit_bytes:
        return
    size_bytes = len(body_of(message))
    if size_bytes > limit_bytes:
        reason = (
            f"{where}: expected a body of at most {limit_bytes} bytes, got {size_bytes}: to accept "
            "it, increase largest-body-bytes in this service's broker settings"
        )
        raise EventDeserializationError(message.event_type, "", reason)
