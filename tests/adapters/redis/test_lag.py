"""The lag of a consumer group."""

import pytest

from pragmatic_ddd.errors import InfrastructureError
from tests.support.shops.redis import an_event_manager, url_at

pytestmark = pytest.mark.service("redis")


def test_lag_counts_pending_and_unread_entries(client, topic, group):
    manager = an_event_manager(topic, consumer_group=group)
    assert manager.consumer_lag([topic]) == []
    now = client.time()[0]
    ids = [client.xadd(topic, {"n": age}, id=f"{(now - age) * 1000}-0") for age in (900, 600, 300)]
    client.xgroup_create(topic, group, "0")
    client.xreadgroup(group, "reader", {topic: ">"}, count=1)

    def lag():
        (found,) = manager.consumer_lag([topic])
        return found.messages, found.oldest_seconds and found.oldest_seconds // 300

    assert lag() == (3, 3)
    client.xack(topic, group, ids[0])
    assert lag() == (2, 2)
    client.xdel(topic, ids[1])
    assert lag() == (1, 1)
    client.xreadgroup(group, "reader", {topic: ">"}, noack=True)
    assert lag() == (0, None)


def test_an_unreachable_server_is_an_infrastructure_error(gate, topic, group):
    manager = an_event_manager(topic, url=url_at(gate.port), consumer_group=group)

    with gate.shut(), pytest.raises(InfrastructureError, match="Redis at"):
        manager.consumer_lag([topic])
