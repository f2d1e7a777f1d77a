import pytest

from pragmatic_ddd_rocketmq.pull import broker_reader, queue_reader, session, source
from tests.adapters.rocketmq.pull.group import Group


@pytest.fixture
def group(monkeypatch):
    """A group with one queue, whose members do their periodic work more often than by default."""
    for module, name, seconds in [
        (broker_reader, "_REBALANCE_SECONDS", 0.1),
        (broker_reader, "_RECONNECT_SECONDS", 0.05),
        (broker_reader, "_RELOCK_SECONDS", 0.2),
        (broker_reader, "_LONG_LOCK_WAIT_SECONDS", 0.5),
        (queue_reader, "COMMIT_SECONDS", 0.05),
        (queue_reader, "_RESET_CHECK_SECONDS", 0.1),
        (queue_reader, "_RETRY_SECONDS", 0.1),
        (session, "LONG_POLL_SECONDS", 1),
        (source, "_ROUTE_SECONDS", 0.1),
        (source, "_ROUTE_RETRY_SECONDS", 0.1),
    ]:
        monkeypatch.setattr(module, name, seconds)
    with Group() as group:
        yield group
