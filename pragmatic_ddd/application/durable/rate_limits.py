"""Limits how often the processes of a group call a subscriber."""

import datetime as dt
from typing import NamedTuple, Protocol

import attrs
from attrs.validators import optional

from pragmatic_ddd.application.arguments import between, of_type


@attrs.frozen
class RateLimit:
    """At most ``calls`` handler calls in any period of length ``per``, across all processes.

    Attributes:
        calls: The number of calls.
        per: The length of the period.
        burst: How many calls an idle subscriber may start at once. It must be below ``calls``, and
            a larger one lowers the steady rate. By default, all calls are spread evenly.
    """

    calls: int = attrs.field(validator=between(1, 1_000_000))
    per: dt.timedelta = attrs.field(
        validator=between(dt.timedelta(seconds=1), dt.timedelta(days=366))
    )
    burst: int | None = attrs.field(default=None, kw_only=True, validator=optional(of_type(int)))

    def __attrs_post_init__(self) -> None:
        if self.burst is not None and not 1 <= self.burst < self.calls:
            raise ValueError(
                f"burst must be at least 1 and below calls ({self.calls}), got {self.burst}: "
                "change it, or omit it to spread the calls evenly"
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
