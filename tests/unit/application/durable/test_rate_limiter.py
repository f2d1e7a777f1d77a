"""The rate limiter on a simulated clock, with slow and irregular bookings."""

import datetime as dt
import random

import attrs
import pytest

from pragmatic_ddd.application.durable.bursts import Burst, LastTurns
from pragmatic_ddd.application.durable.rate_limiter import Booking, ClockReading, RateLimiter
from pragmatic_ddd.application.durable.rate_limits import RateLimit

SECONDS = 60
DAY = 86_400


@attrs.define
class SimulatedWorker:
    """One worker and its database. Each delay varies between one and two times its value."""

    lock_wait: float = 0.0
    network: float = 0.0002
    commit: float = 0.001
    handler: float = 0.0
    now: float = 0.0
    clock_offset: float = 5000.0
    last: LastTurns = attrs.Factory(lambda: LastTurns.starting_at(0.0))
    booked: int = 0
    generator: random.Random = attrs.Factory(lambda: random.Random(1))

    def spend(self, seconds):
        self.now += seconds * self.generator.uniform(1, 2)

    def book(self, request):
        self.spend(self.lock_wait)
        sent_at = self.now
        self.spend(self.network)
        database_time = self.now + self.clock_offset
        self.spend(self.network)
        clock = ClockReading(database_time, sent_at, self.now)
        earliest = database_time + request.earliest
        limit = request.burst or Burst(1, request.interval, request.interval)
        self.last = limit.converted(self.last, database_time + request.reach)
        if request.burst:
            first_turn = request.burst.first_turn(self.last, earliest)
            booked = request.burst.after_booking(self.last, earliest, request.turns)
        else:
            first_turn = max(self.last.even + request.interval, earliest)
            booked = LastTurns.starting_at(first_turn + (request.turns - 1) * request.interval)
        is_granted = first_turn <= database_time + request.latest
        if is_granted:
            self.last = booked
            self.booked += request.turns
        self.spend(self.commit)
        return Booking(first_turn, is_granted, clock)

    def limiter(self, calls, period=1, burst=None):
        limit = RateLimit(calls, dt.timedelta(seconds=period), burst=burst)
        return RateLimiter(limit, self, lambda: self.now, subscriber="mail")

    def run(self, limiter, seconds=SECONDS):
        starts = []
        end = self.now + seconds
        while self.now < end:
            permit = limiter.reserve()
            self.now = max(self.now, permit.starts_at)
            if permit.is_granted and self.now <= permit.expires_at:
                starts.append(self.now)
                self.spend(self.handler)
        return starts


def shortest_span(starts, calls):
    """Return the shortest time in which more than this number of calls have started."""
    return min(last - first for first, last in zip(starts, starts[calls:], strict=False))


@pytest.mark.parametrize(
    ("calls", "delays", "share"),
    [
        (1, {}, 0.94),
        (10, {}, 0.94),
        (500, {"commit": 0.01}, 0.9),
        (10, {"commit": 0.07}, 0.9),
        (10, {"lock_wait": 0.07}, 0.9),
        (5, {"network": 0.04}, 0.9),
        (10, {"commit": 0.7}, 0.15),
    ],
)
def test_a_backlog_runs_near_the_limit_and_never_above_it(calls, delays, share):
    worker = SimulatedWorker(**delays)
    starts = worker.run(worker.limiter(calls))
    assert len(starts) >= share * calls * SECONDS
    assert shortest_span(starts, calls) >= 1


def test_a_slow_handler_leaves_the_other_turns_to_the_group():
    worker = SimulatedWorker(commit=0.01, handler=0.2)
    assert len(worker.run(worker.limiter(100))) == worker.booked


@pytest.mark.parametrize("jump", [-2, 3600])
def test_it_follows_a_jump_of_the_database_clock(jump):
    worker = SimulatedWorker()
    limiter = worker.limiter(10)
    worker.run(limiter)
    worker.clock_offset += jump
    assert 9 * SECONDS <= len(worker.run(limiter)) <= 10 * SECONDS


def test_an_idle_subscriber_starts_a_burst_and_then_keeps_a_lower_steady_rate():
    worker = SimulatedWorker(clock_offset=10 * DAY)
    limiter = worker.limiter(1000, DAY, burst=50)
    for _ in range(2):
        began_at = worker.now
        starts = worker.run(limiter, 2 * DAY)

        assert starts[49] - began_at < 1
        assert starts[50] - began_at == pytest.approx(95.4, abs=0.1)
        assert starts[-1] - starts[-2] == pytest.approx(95.4, abs=0.1)
        assert shortest_span(starts, 1000) >= DAY
        worker.now += DAY


def test_a_short_pause_earns_a_part_of_the_burst():
    worker = SimulatedWorker(clock_offset=10 * DAY)
    limiter = worker.limiter(1000, DAY, burst=50)
    last_start = worker.run(limiter, 1000)[-1]
    worker.now = last_start + 10.5 * 95.4

    assert len(worker.run(limiter, 5)) == 10


@pytest.mark.parametrize(
    ("calls", "burst", "delays"),
    [(10, 9, {}), (20, 10, {}), (100, 30, {"lock_wait": 0.02}), (500, 200, {"commit": 0.01})],
)
def test_processes_with_and_without_a_burst_stay_within_the_limit_together(calls, burst, delays):
    worker = SimulatedWorker(**delays)
    generator = random.Random(2)
    starts = []
    for _ in range(200):
        new_process = worker.limiter(calls, burst=generator.choice([None, burst]))
        starts += worker.run(new_process, generator.uniform(0, 1.5))
        worker.now += generator.choice([0, 0, generator.uniform(0, 2)])

    assert shortest_span(starts, calls) >= 1


@pytest.mark.parametrize("period", [1, 60])
def test_no_period_exceeds_a_limit_that_is_raised_again_and_again(period):
    generator = random.Random(3)
    for _ in range(100):
        worker = SimulatedWorker()
        starts = []
        calls = 5
        for _ in range(5):
            calls += generator.choice([0, 1, calls])
            burst = generator.choice([None, 4, generator.randrange(1, calls)])
            limiter = worker.limiter(calls, period, burst)
            starts += worker.run(limiter, period * generator.choice([0.01, 0.3, 1.2]))
            worker.now += period * generator.choice([0, 0, 0.2])

            assert len(starts) <= calls or shortest_span(starts, calls) >= period


def test_no_period_exceeds_the_highest_of_several_limits_that_alternate():
    generator = random.Random(4)
    for _ in range(300):
        worker = SimulatedWorker()
        starts = []
        for _ in range(12):
            calls = generator.choice([20, 20, generator.randint(3, 20)])
            burst = generator.choice([None, 2, generator.randrange(1, calls)])
            limiter = worker.limiter(calls, 600, burst)
            starts += worker.run(limiter, generator.choice([1, 30, 300]))
            worker.now += generator.choice([0, 0, generator.uniform(0, 600)])

        assert len(starts) <= 20 or shortest_span(starts, 20) >= 600


def test_a_wait_for_the_burst_of_an_earlier_limit_is_logged_once(caplog):
    worker = SimulatedWorker(clock_offset=10 * DAY)
    earlier = worker.limiter(20, DAY, burst=5)
    assert sum(earlier.reserve().is_granted for _ in range(7)) == 5
    assert not caplog.messages

    limiter = worker.limiter(20, DAY)
    assert not any(limiter.reserve().is_granted for _ in range(3))

    (message,) = caplog.messages
    assert "'mail' starts no call until 1970-01-11T06:17:59+00:00: its rate limit has" in message


def test_it_stops_booking_ahead_once_the_database_is_fast_again():
    class Database:
        now = 100.0
        commit_seconds = 0.0

        def book(self, request):
            reading = ClockReading(self.now, sent_at=self.now, received_at=self.now)
            self.now += self.commit_seconds
            return Booking(reading.database_time + request.earliest, is_granted=True, clock=reading)

    database = Database()
    limiter = RateLimiter(RateLimit(1, per=dt.timedelta(seconds=1)), database, lambda: database.now)
    waits = []
    for commit_seconds in [0.3, 0.3, 0, 0, 0, 0, 0]:
        database.now += 2
        database.commit_seconds = commit_seconds
        waits.append(limiter.reserve().starts_at - database.now)

    assert waits[2] > 0.25
    assert waits[-1] <= 0
