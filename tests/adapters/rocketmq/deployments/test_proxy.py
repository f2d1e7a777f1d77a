"""The built-in consumer on the remoting port of a proxy in cluster mode, with two brokers."""

from functools import partial

import pytest

from pragmatic_ddd.ports import Delivery
from tests.adapters.rocketmq.deployments.group import MARKS, Group, repeating, wait_for
from tests.services.rocketmq_cluster import QUEUES_PER_BROKER, disposable_cluster
from tests.support.shops.events import OrderPaid

pytestmark = MARKS


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with disposable_cluster(tmp_path_factory.mktemp("rocketmq-cluster")) as cluster:
        cluster.add_broker("broker-a")
        cluster.add_broker("broker-b")
        cluster.add_proxy()
        yield cluster


@pytest.fixture
def group(cluster):
    # While a broker of a pinned topic is down, the proxy keeps serving the old route.
    with Group(cluster, pinned=False, name_server=cluster.proxy_remoting) as group:
        yield group


def test_a_new_group_hands_over_its_queues(group, caplog, record_property):
    record_property("seconds", group.hand_over())

    assert group.verify() == 0
    group.wait_until_committed()
    assert "cannot" not in caplog.text
    assert "was reset" not in caplog.text


def test_a_failing_event_is_dead_lettered(group):
    group.dead_letter()


def test_a_delayed_subscribers_events_wait_until_a_name_server_is_used(group, caplog):
    def member(**settings):
        manager = group.member(default_delay_level=1, max_reconsume_times=0, **settings)
        handler = partial(group.record, "late")
        manager.register_subscriber("late", OrderPaid, handler, delivery=Delivery.DELAYED)
        return manager

    with member() as proxied:
        group.publish_rounds()
        wait_for(lambda: "a proxy accepts no delayed message" in caplog.text, "the advice")
        assert "a proxy rejects delayed copies" in caplog.text
        assert "a proxy rejects delayed copies" in str(proxied.diagnose([group.topic]))
    assert group.journal == []

    with member(name_server=group.cluster.name_server.address):
        assert group.verify() == 0


def test_members_continue_after_a_broker_restart(group, caplog, record_property):
    broker = group.cluster.brokers["broker-a"]
    members = [group.join("first"), group.join("second")]
    with repeating(group.publish_rounds):
        group.wait_for_readers("first", "second")

    group.callback(broker.start)  # other tests share the cluster
    broker.kill()
    wait_for(lambda: caplog.text.count("has left the routes") >= len(members), "the new route")
    for aggregate in group.aggregates[QUEUES_PER_BROKER:]:
        group.publish(OrderPaid(aggregate_id=aggregate, total=group.rounds))
    wait_for(
        lambda: sum(entry.number == group.rounds for entry in group.journal) >= QUEUES_PER_BROKER,
        "the other broker's events",
    )
    broker.start()
    for aggregate in group.aggregates[:QUEUES_PER_BROKER]:
        group.publish(OrderPaid(aggregate_id=aggregate, total=group.rounds))
    group.rounds += 1

    with repeating(group.publish_rounds):
        record_property("seconds", group.wait_for_readers("first", "second"))
    record_property("duplicates", group.verify())
    group.wait_until_committed()
    wait_for(lambda: all(member.check_health().is_ready for member in members), "readiness")
