"""A topic that gets more queues loses no event, and the documented procedure keeps their order."""

import time
from collections import defaultdict

import pytest

from tests.adapters.rocketmq.deployments.group import MARKS, Group, repeating, wait_for
from tests.adapters.rocketmq.deployments.test_version_4 import Base, Order, an_application
from tests.adapters.rocketmq.earlier_events import queues, wait_until_stored
from tests.services.admin import MessageType, update_topic
from tests.services.rocketmq import VERSION, VERSION_4
from tests.services.rocketmq_cluster import disposable_cluster
from tests.support.shops.events import OrderPaid
from tests.support.shops.rocketmq import an_event_manager

pytestmark = MARKS

_ORDERS = [f"order-{number}" for number in range(20)]
_ROUTE_WAIT_SECONDS = 70  # as in the reference
# As on a busy broker, every message counts as having left the memory. RocketMQ 5 ignores this
# setting there, and asks the operating system.
_BUSY = {"accessMessageInMemoryMaxRatio": "0"}
_ON_VERSION_4 = pytest.mark.parametrize("cluster", [VERSION_4], indirect=True, scope="module")


@pytest.fixture(scope="module", params=[VERSION_4, VERSION])
def cluster(request, tmp_path_factory):
    with disposable_cluster(tmp_path_factory.mktemp("rocketmq-cluster"), request.param) as cluster:
        cluster.add_broker("broker-a", _BUSY)
        yield cluster


def _publish(group, aggregates):
    with an_event_manager(group.topic, **group.settings) as publisher:
        publisher.publish_all([OrderPaid(aggregate_id=aggregate) for aggregate in aggregates])


@_ON_VERSION_4
def test_a_group_that_was_stopped_reads_the_added_queues_from_their_start(cluster):
    name_server = cluster.name_server.address
    with Group(cluster, pinned=False) as group:
        with group.join("before"):
            group.publish_rounds()
            group.wait_until_committed()
        group.clear_journal()
        update_topic(cluster.brokers["broker-a"].server.ports[0], group.topic, 8, MessageType.FIFO)
        wait_for(lambda: len(queues(name_server, group.topic)) == 8, "the new route")
        _publish(group, _ORDERS)
        wait_until_stored(name_server, group.topic, len(group.aggregates) + len(_ORDERS))

        group.join("after")

        group.wait_until_committed()
        assert sorted(entry.aggregate for entry in group.journal) == sorted(_ORDERS)


@_ON_VERSION_4
def test_an_empty_queue_does_not_make_a_new_group_look_known(cluster):
    """RocketMQ 4 reports the position 0 there."""
    with Group(cluster, pinned=False) as group:
        _publish(group, group.aggregates[:1])
        wait_until_stored(cluster.name_server.address, group.topic, 1)

        group.join("new")

        group.wait_until_committed()
        assert group.journal == []


def test_the_procedure_for_adding_queues_keeps_the_order_despite_a_backlog(
    cluster, record_property
):
    handled = defaultdict(list)
    rounds = 0

    def update(*options):
        """Repeat the command, whose own timeout of 5 s can expire on a busy machine."""
        arguments = "-b", cluster.brokers["broker-a"].url, "-t", group.topic, *options
        wait_for(lambda: "success" in cluster.mqadmin("updateTopic", *arguments), "mqadmin", 240)

    def pay():
        nonlocal rounds
        with shops[rounds % 2].session() as session, session.begin():
            for aggregate in _ORDERS:
                order = session.get(Order, aggregate) or Order(id=aggregate)
                session.add(order)
                order.pay(rounds)
        rounds += 1
        time.sleep(2)

    with Group(cluster, pinned=False) as group:
        shops = [an_application(group, "shop") for _ in range(2)]
        Base.metadata.create_all(shops[0].engine)
        worker = an_application(group, "warehouse", group=group.name)

        # On RocketMQ 4, a group that has read nothing looks like a new one.
        @worker.subscriber("record", topic=group.topic, start="earliest")
        def record(event: OrderPaid):
            handled[event.aggregate_id].append(event.total)

        with shops[0], shops[1]:
            with group.join("first"):
                pass  # the group exists, but is stopped, so that the old queues have a backlog
            with repeating(pay):
                wait_for(lambda: rounds > 4, "a backlog")

                update("-r", "8", "-w", "4", "-p", "4")
                time.sleep(_ROUTE_WAIT_SECONDS)
                group.enter_context(worker)
                group.wait_until_committed()
                update("-r", "8", "-w", "8", "-p", "6")

                added = queues(cluster.name_server.address, group.topic)[4:]
                wait_for(lambda: any(queue.offsets() for queue in added), "the new queues", 120)
            count = rounds * len(_ORDERS)
            wait_for(lambda: sum(map(len, tuple(handled.values()))) >= count, "all events", 180)

    assert handled == {aggregate: list(range(rounds)) for aggregate in _ORDERS}
    record_property("events", count)
