"""RocketMQ's own tool against running built-in consumers."""

import re
import threading
import time

import pytest

from tests.adapters.rocketmq.deployments.group import MARKS, Group, repeating, wait_for
from tests.services.rocketmq import VERSION, VERSION_4
from tests.services.rocketmq_cluster import disposable_cluster
from tests.support.shops.events import OrderPaid

pytestmark = MARKS


@pytest.fixture(scope="module", params=[VERSION_4, VERSION])
def cluster(request, tmp_path_factory):
    with disposable_cluster(tmp_path_factory.mktemp("rocketmq-cluster"), request.param) as cluster:
        cluster.add_broker("broker-a")
        yield cluster


@pytest.fixture
def group(cluster):
    with Group(cluster) as group:
        yield group


@pytest.fixture(params=[[], ["-c"]], ids=["java-format", "cpp-format"])
def reset(request, group):
    if request.param and group.cluster.version != VERSION_4:
        pytest.skip("in RocketMQ 5, -c names a cluster")

    def reset(timestamp):
        arguments = ["-g", group.name, "-t", group.topic, "-s", str(timestamp), *request.param]
        output = group.cluster.mqadmin("resetOffsetByTime", *arguments)
        assert "Exception" not in output, output

    return reset


def _join_two_members(group):
    group.join("first")
    group.join("second")
    with repeating(group.publish_rounds):
        group.wait_for_readers("first", "second")
    group.wait_until_committed()


def test_a_reset_backwards_replays_the_events_since_that_time(group, reset, record_property):
    _join_two_members(group)
    time.sleep(2)  # RocketMQ 4 picks the message nearest to the time, even an earlier one
    timestamp_ms = time.time_ns() // 1_000_000
    first_round = group.rounds
    group.publish_rounds(5)
    group.verify()
    group.wait_until_committed()
    group.clear_journal()

    reset(timestamp_ms)

    count = 5 * len(group.aggregates)
    record_property("seconds", wait_for(lambda: len(group.journal) >= count, "the replay"))
    group.publish_rounds()
    group.wait_until_committed()
    assert group.verify(first_round) == 0


def test_a_reset_forwards_skips_the_backlog_behind_a_running_handler(
    group, reset, caplog, record_property
):
    blocked = set()
    is_released = threading.Event()

    def handle(event):
        if event.total == 0:
            blocked.add(event.aggregate_id)
            is_released.wait()
        else:
            group.record("only", event)

    def reset_queues():
        return set(re.findall(r": (.*) was reset to offset 10", caplog.text))

    member = group.member()
    member.register_subscriber("journal", OrderPaid, handle)
    group.enter_context(member)
    group.callback(is_released.set)
    group.publish_rounds(10)
    wait_for(lambda: len(blocked) == len(group.aggregates), "the handlers")

    reset("now")

    record_property("seconds", wait_for(lambda: len(reset_queues()) == len(blocked), "the reset"))
    is_released.set()
    group.publish_rounds(2)
    assert group.verify(first_round=10) == 0
    assert caplog.text.count("was reset") == len(group.aggregates)
    group.wait_until_committed()


def test_progress_connections_and_status_are_shown(group):
    def show(command, *arguments):
        output = group.cluster.mqadmin(command, "-g", group.name, *arguments)
        assert "Exception" not in output, output
        return output

    _join_two_members(group)

    progress = show("consumerProgress", "-s", "true")
    offsets = re.findall(rf"{group.topic} +broker-a +\d +(\d+) +(\d+) +(?!N/A)\S", progress)
    assert offsets == [(str(group.rounds),) * 2] * len(group.aggregates)
    connections = show("consumerConnection")
    member_ids = re.findall(r"\S+#pragmatic-ddd#\S+", connections)
    assert len(member_ids) == 2
    assert group.topic in connections
    assert "Rebalance OK" in show("consumerStatus")
    status = show("consumerStatus", "-i", member_ids[0])
    assert len(set(re.findall(rf"{group.topic} +broker-a +(\d)", status))) == 2
