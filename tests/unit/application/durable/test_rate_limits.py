"""Which rate limits can be declared."""

import datetime as dt

import pytest

from pragmatic_ddd.application.durable.rate_limits import RateLimit

HOUR = dt.timedelta(hours=1)


@pytest.mark.parametrize(
    ("calls", "per", "error", "message"),
    [
        (0, HOUR, ValueError, "'calls' must be >= 1"),
        (-1, HOUR, ValueError, "'calls' must be >= 1"),
        (0.5, HOUR, TypeError, "expected an int"),
        (1, dt.timedelta(), ValueError, "'per' must be >= 0:00:01"),
        (1, 60, TypeError, "expected a timedelta"),
    ],
)
def test_an_invalid_limit_is_rejected(calls, per, error, message):
    with pytest.raises(error, match=message):
        RateLimit(calls, per=per)


@pytest.mark.parametrize(
    ("burst", "error", "message"),
    [
        (0, ValueError, r"at least 1 and below calls \(10\), got 0: change it, or omit it"),
        (10, ValueError, "below calls"),
        (2.0, TypeError, "expected an int"),
        (True, TypeError, "expected an int"),
    ],
)
def test_an_invalid_burst_is_rejected(burst, error, message):
    with pytest.raises(error, match=message):
        RateLimit(10, per=HOUR, burst=burst)
