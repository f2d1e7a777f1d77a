"""Limits how often the processes of a group call a subscriber."""

import datetime as dt
from typing import NamedTuple, Protocol

import attrs
from attrs.validators import optional

from pragmatic_ddd.application.inputs.arguments import between, of_type


@attrs.frozen
class RateLimit:
    """At most ``calls`` handler calls in any period of length ``per``, across all processes.

    Pass it as a subscriber's ``rate_limit``::

        @router.subscriber("mail", rate_limit=RateLimit(10, per=timedelta(seconds=1)))
        def send_receipt(job: SendReceipt) -> None: ...

    ``calls`` is 1 to 1,000,000, and ``per`` is 1 second to 366 days. An event whose condition is
    false does not count.

    Attributes:
        calls: The number of calls.
        per: The length of the period.
        burst: How many calls an idle subscriber may start at once. It must be below ``calls``, and
            a larger one lowers the steady rate. By default, all calls are spread evenly.

    Notes:
        The limit is approximate if a round trip to the database takes more than 2.5% of ``per``.
        All processes share the calls saved for a burst, which survive a restart.

        While a deploy changes the limit, each process applies the one that it declares, and no
        period exceeds the higher one. The calls of a recent burst count against the new limit:

        - If you raise the rate, keep a ``burst``, and do not lower the steady rate, they are
          deducted from the new ``burst``.
        - After any other change, no call starts until the limit has made up for them. The worker
          logs the time of its next call. If the same deploy removes the last ``burst`` and also
          drops its table or renames the subscriber, this wait uses the earlier rate.

        A ``burst`` that you add to a limit, or change without raising the rate, starts empty.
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
