"""The checks of a group's position hide no lag, and need no topic for a received event."""

import pytest

from pragmatic_ddd.errors import ConfigurationError, InfrastructureError
from pragmatic_ddd_redis.positions import RedisPositions
from tests.support.durable.service import HOUR, Echo, Step

pytestmark = pytest.mark.service("redis")


@pytest.fixture
def behind(shop):
    """A service whose group has left ``a2`` and ``a3`` unread for an hour."""
    shop.subscribers = {"ledger": [Step]}
    shop.send("a1")
    shop.work()
    shop.send("a2 a3")
    shop.pass_time(HOUR)
    return shop


def lag_result(app):
    return next(result for result in app.run_checks() if result.check == "consumer-lag")


def test_lag_is_reported_although_an_event_has_no_topic(behind):
    class WithoutEcho:
        def resolve(self, event_type, *, subscriber=None):
            if event_type == Echo.event_type:
                raise ConfigurationError([f"no topic for {event_type}"])
            return behind.topic

    result = lag_result(behind.app(topic=WithoutEcho()))

    (finding,) = result.findings
    assert "behind on" in finding.problem
    assert not result.notes


def test_lag_is_reported_although_the_position_cannot_be_checked(behind, monkeypatch):
    def fail(*_):
        raise InfrastructureError("permission denied")

    monkeypatch.setattr(RedisPositions, "lost", fail)

    result = lag_result(behind.app())

    (finding,) = result.findings
    (note,) = result.notes
    assert "behind on" in finding.problem
    assert "permission denied" in note.problem
