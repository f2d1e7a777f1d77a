"""Tells an invalid event from a serializer that cannot work at the moment."""

from pragmatic_ddd.errors import EventDeserializationError, UnknownEventTypeError


def outage_behind(error: Exception) -> OSError | None:
    """Return the network or file error that made a serializer, a codec or an upcaster fail."""
    cause = error.__cause__ if isinstance(error, EventDeserializationError) else error
    return cause if isinstance(cause, OSError) else None


def is_invalid_event(error: Exception) -> bool:
    """Return whether this code will never be able to decode the event."""
    is_rejected = isinstance(error, EventDeserializationError | UnknownEventTypeError)
    return is_rejected and outage_behind(error) is None
