"""How a worker waits for a turn of its subscriber's rate limit."""

import time
import types

from pragmatic_ddd.application.durable.rate_limits import Permit
from pragmatic_ddd.application.durable.subscribers import ThreadWorkers
from pragmatic_ddd.application.durable.throttle import Throttle


def test_a_worker_waits_for_its_turn_and_replaces_one_that_has_expired():
    now = time.monotonic()
    expired = Permit(starts_at=now - 2, expires_at=now - 1, is_granted=True)
    upcoming = Permit(starts_at=now + 0.05, expires_at=now + 3600, is_granted=True)
    limiter = types.SimpleNamespace(reserve=iter([expired, upcoming]).__next__)

    assert Throttle(limiter, ThreadWorkers(), lambda _: None).wait_for_turn()
    assert time.monotonic() >= upcoming.starts_at
