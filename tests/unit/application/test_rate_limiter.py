"""The rate limiter on a simulated clock, with slow and irregular bookings."""

import datetime as dt
import random

import attrs
import pytest

from pragmatic_ddd.application.durable.rate_limiter import Booking, ClockReading, RateLimiter
from pragmatic_ddd.application.durable.rate_limits import RateLimit

SECONDS = 60


@attrs.define
class Simulation:
    """One worker and its database. Each delay varies between one and two times its value."""

    lock_wait: float = 0.0
    network: float = 0.0002
    commit: float = 0.001
    handler: float = 0.0
    now: float = 0.0
    clock_offset: float = 5000.0
    last_turn: float = 0.0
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
        first_turn = max(self.last_turn + request.interval, database_time + request.earliest)
        is_granted = first_turn <= database_time + request.latest
        if is_granted:
            self.last_turn = first_turn + (request.turns - 1) * request.interval
            self.booked += request.turns
        self.spend(self.commit)
        return Booking(first_turn, is_granted, clock)

    def limiter(self, calls):
        return RateLimiter(RateLimit(calls, dt.timedelta(seconds=1)), self, lambda: self.now)

    def run(self, limiter):
        starts = []
        end = self.now + SECONDS
        while self.now < end:
            permit = limiter.reserve()
            self.now = max(self.now, permit.starts_at)
            if permit.is_granted and self.now <= permit.expires_at:
                starts.append(self.now)
                self.spend(self.handler)
        return starts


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
    simulation = Simulation(**delays)
    starts = simulation.run(simulation.limiter(calls))
    assert len(starts) >= share * calls * SECONDS
    assert min(last - first for first, last in zip(starts, starts[calls:], strict=False)) >= 1


def test_a_slow_handler_leaves_the_other_turns_to_the_group():
    simulation = Simulation(commit=0.01, handler=0.2)
    assert len(simulation.run(simulation.limiter(100))) == simulation.booked


@pytest.mark.parametrize("jump", [-2, 3600])
def test_it_follows_a_jump_of_the_database_clock(jump):
    simulation = Simulation()
    limiter = simulation.limiter(10)
    simulation.run(limiter)
    simulation.clock_offset += jump
    assert 9 * SECONDS <= len(simulation.run(limiter)) <= 10 * SECONDS
