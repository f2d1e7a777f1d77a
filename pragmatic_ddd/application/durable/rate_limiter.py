"""Turns a schedule on the database clock into permits on this process's clock.

A call starts at its turn, or at most one margin later. Turns are ``(per + margin) / calls`` apart,
so no period of length ``per`` has more than ``calls`` starts; see ``bursts`` for a limit with a
burst. Without one, at most ``1 + calls // 21`` calls start at once, because the margin is a
twentieth of the period. All times are in seconds.
"""

import collections
import datetime as dt
import math
import threading
import time
from collections.abc import Callable
from typing import NamedTuple, Protocol

import attrs

from pragmatic_ddd._loggers import get_logger
from pragmatic_ddd.application.durable.bursts import Burst
from pragmatic_ddd.application.durable.rate_limits import Permit, RateLimit

_logger = get_logger(__name__)

_MARGIN = 0.05  # of the period
_HORIZON = 0.5  # how far ahead a booking may begin, and how long it may last
_CLAIM_TIME = 0.4  # a rejected caller needs time to claim its event again before the turn
_CATCH_UP = 0.025  # a turn that has just passed is still valid, so jitter costs no throughput
_MIN_BURST_WAIT = 5.0  # a slow database or a clock adjustment can also cause a shorter wait
_CLOCK_RESOLUTION = 0.001  # that of SQLite
_MIN_READINGS = 3
_RECENT_BOOKINGS = 5


@attrs.frozen
class TurnRequest:
    """A request for consecutive turns.

    Attributes:
        turns: Their number.
        interval: The time between two turns.
        earliest: The minimum time from now until the first one. It may be negative.
        latest: The maximum. If no turn is free by then, nothing is booked.
        burst: Set if turns that have passed can still be used.
    """

    turns: int
    interval: float
    earliest: float
    latest: float
    burst: Burst | None = None

    @property
    def reach(self) -> float:
        """The time from now within which all calls start that any process has booked."""
        return self.latest + _HORIZON


class ClockReading(NamedTuple):
    """A database time, which was read between two monotonic times."""

    database_time: float
    sent_at: float
    received_at: float


class Booking(NamedTuple):
    """The database time of the first free turn, and whether the request was granted."""

    first_turn: float
    is_granted: bool
    clock: ClockReading

    def waits_for_burst(self, request: TurnRequest) -> bool:
        """Return whether the previous turn is so far ahead that only a burst explains it."""
        previous_turn = self.first_turn - request.interval
        return previous_turn > self.clock.database_time + request.reach + _MIN_BURST_WAIT


class ITurnSchedule(Protocol):
    """The turns of one subscriber, which all processes of its group share."""

    def book(self, request: TurnRequest) -> Booking:
        """Book turns atomically, or raise ``OutboxStoreError``."""


@attrs.define
class _ClockOffset:
    """Bounds of the monotonic time minus the database time. Fast readings narrow them."""

    lowest: float = -math.inf
    highest: float = math.inf
    readings: int = 0

    def add(self, reading: ClockReading) -> None:
        lowest = reading.sent_at - reading.database_time - _CLOCK_RESOLUTION
        highest = reading.received_at - reading.database_time
        self.readings += 1
        self.lowest = max(self.lowest, lowest)
        self.highest = min(self.highest, highest)
        if self.lowest > self.highest:  # a clock has drifted or jumped
            self.lowest = lowest
            self.highest = highest
            self.readings = 1


class RateLimiter:
    """Implements ``IRateLimiter`` with a shared schedule. Thread-safe."""

    def __init__(
        self,
        limit: RateLimit,
        schedule: ITurnSchedule,
        monotonic: Callable[[], float] = time.monotonic,
        *,
        subscriber: str = "",
    ) -> None:
        period = limit.per.total_seconds()
        self._margin = period * _MARGIN
        burst_size = limit.burst or 1
        self._interval = (period + self._margin) / (limit.calls - burst_size + 1)
        self._burst = None
        if burst_size > 1:
            self._burst = Burst(burst_size, self._interval, (period + self._margin) / limit.calls)
        self._subscriber = subscriber
        self._schedule = schedule
        self._monotonic = monotonic
        self._offset = _ClockOffset()
        # The times from the database's clock reading until the booking had returned.
        self._latencies = collections.deque([0.0] * _RECENT_BOOKINGS, maxlen=_RECENT_BOOKINGS)
        self._is_booking_slow = False
        self._permits: collections.deque[Permit] = collections.deque()
        self._permits_used = 0
        self._busy_until = -math.inf
        self._reported_until = -math.inf
        self._lock = threading.Lock()

    def reserve(self) -> Permit:
        """See ``IRateLimiter.reserve``."""
        with self._lock:
            while self._permits and self._permits[0].expires_at < self._monotonic():
                self._permits.popleft()
                self._busy_until = -math.inf
            if not self._permits:
                booking = self._book(self._turns_to_book())
                if not booking.is_granted:
                    retry_at = booking.first_turn + self._offset.highest - _CLAIM_TIME
                    return Permit(retry_at, retry_at, is_granted=False)
            self._permits_used += 1
            return self._permits.popleft()

    def _turns_to_book(self) -> int:
        """Book several if single bookings cannot keep up. Unused turns are lost to the group."""
        if not self._is_booking_slow:
            return 1
        is_busy = self._monotonic() <= self._busy_until
        wanted = self._permits_used * 2 if is_busy else self._permits_used
        return max(1, min(wanted, int(_HORIZON / self._interval)))

    def _book(self, turns: int) -> Booking:
        # Booking ahead keeps a turn from expiring during the commit. One outlier is ignored.
        latency = sorted(self._latencies)[-2]
        request = TurnRequest(
            turns, self._interval, latency - _CATCH_UP, latency + _HORIZON, self._burst
        )
        started_at = self._monotonic()
        booking = self._schedule.book(request)
        ended_at = self._monotonic()
        self._offset.add(booking.clock)
        expiry_offset = self._expiry_offset()
        self._latencies.append(ended_at - booking.clock.database_time - expiry_offset)
        self._is_booking_slow = ended_at - started_at > self._interval / 2
        if booking.is_granted:
            earliest = booking.clock.database_time + request.earliest
            for index in range(turns):
                turn = booking.first_turn + index * self._interval
                if self._burst is not None:
                    turn = max(turn, earliest)
                starts_at = turn + self._offset.highest
                expires_at = turn + expiry_offset + self._margin
                self._permits.append(Permit(starts_at, expires_at, is_granted=True))
            self._permits_used = 0
            self._busy_until = self._permits[-1].expires_at + self._interval
        elif booking.waits_for_burst(request):
            self._report_wait(booking)
        return booking

    def _report_wait(self, booking: Booking) -> None:
        if booking.clock.database_time < self._reported_until:
            return
        self._reported_until = booking.first_turn
        _logger.warning(
            "subscriber %r starts no call until %s: its rate limit has changed, and the calls of "
            "a burst under the earlier limit count against the new one",
            self._subscriber,
            dt.datetime.fromtimestamp(booking.first_turn, dt.UTC).isoformat(timespec="seconds"),
        )

    def _expiry_offset(self) -> float:
        if self._offset.readings < _MIN_READINGS:
            return self._offset.lowest
        # With a distant database, the safe bound would leave no time to start a call. A constant
        # network delay shifts all turns alike, and so keeps them apart.
        return max(self._offset.lowest, self._offset.highest - self._margin / 2)
