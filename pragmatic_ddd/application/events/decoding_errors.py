"""Tells an invalid event from a serializer that cannot work at the moment."""

import gzip

from pragmatic_ddd.errors import EventDeserializationError, UnknownEventTypeError


def outage_behind(error: Exception) -> OSError | None:
    """Return the network or file error that made decoding fail, if one did."""
    cause = error.__cause__ if isinstance(error, EventDeserializationError) else error
    if not isinstance(cause, OSError):
        return None
    # This is how gzip and bz2 report corrupt data.
    is_bare = type(cause) is OSError and cause.errno is None
    return None if is_bare or isinstance(cause, gzip.BadGzipFile) else cause


def is_invalid_event(error: Exception) -> bool:
    """Return whether this code will never be able to decode the event."""
    is_rejected = isinstance(error, EventDeserializationError | UnknownEventTypeError)
    return is_rejected and outage_behind(error) is None
