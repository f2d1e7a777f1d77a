"""Limits how often the processes of a group call a subscriber."""

import datetime as dt
from typing import NamedTuple, Protocol

import attrs

from pragmatic_ddd.application.arguments import between


@attrs.frozen
class RateLimit:
    """At most ``calls`` handler calls in any period of length ``per``, across all processes."""

    calls: int = attrs.field(validator=between(1, 1_000_000))
    per: dt.timedelta = attrs.field(
        validator=between(dt.timedelta(seconds=1), dt.timedelta(days=366))
    )


class Permit(NamedTuple):
    """The answer to a request for one call. The times are monotonic.

    Attributes:
        starts_at: The earliest start of the call; if it is not granted, when to ask again.
        expires_at: Its latest start.
        is_granted: False if the next turn is too far off to keep a claim until then.
    """

    starts_at: float
    expires_at: float
    is_granted: bool


class IRateLimiter(Protocol):
    """Hands out the turns of one subscriber. Thread-safe."""

    def reserve(self) -> Permit:
        """Reserve the next turn without waiting for it, or raise ``OutboxStoreError``."""
