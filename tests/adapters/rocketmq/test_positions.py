"""How an application's consumer meets a reset and a recreated topic on RocketMQ."""

import pytest

from pragmatic_ddd_rocketmq.pull import queue_reader
from tests.adapters.rocketmq.earlier_events import queues
from tests.broker_suites.stored_positions import Worker, a_message, check_often, wait_for_gap
from tests.services import remoting
from tests.services.admin import create_topic
from tests.services.rocketmq import broker_port
from tests.support import servers
from tests.support.shops.rocketmq import an_event_manager, unique
from tests.support.waiting import eventually

pytestmark = pytest.mark.service("rocketmq")

_DELETE_TOPIC_IN_BROKER = 215
_INVOKE_BROKER_TO_RESET_OFFSET = 222


@pytest.fixture
def topic():
    topic = unique("positions")
    create_topic(topic, 1)
    return topic


@pytest.fixture
def worker(topic, tmp_path, monkeypatch):
    check_often(monkeypatch)
    url = f"rocketmq://{servers.rocketmq_name_server()}"
    return Worker(folder=tmp_path, url=url, topic=topic, group=unique("shop"))


@pytest.fixture
def publish(topic):
    def publish(*numbers):
        for number in numbers:
            events.publish_stored(a_message(number))

    with an_event_manager(topic) as events:
        yield publish


def _wait_for_report(worker, offset):
    (queue,) = queues(servers.rocketmq_name_server(), worker.topic)
    eventually(lambda: queue.position_of(worker.group) == offset)


def _reset(worker, timestamp):
    """Send the request of ``mqadmin resetOffsetByTime``; -1 is the end of the queue."""
    fields = {"topic": worker.topic, "group": worker.group, "isForce": "true"}
    fields["timestamp"] = str(timestamp)
    remoting.request(broker_port(), _INVOKE_BROKER_TO_RESET_OFFSET, fields)


def _recreate(topic):
    remoting.request(broker_port(), _DELETE_TOPIC_IN_BROKER, {"topic": topic})
    create_topic(topic, 1)


def test_a_reset_on_the_broker_neither_repeats_nor_skips_events(worker, publish):
    publish(1)
    with worker.application("now"):
        publish(2)
        worker.wait_for(2)
        _wait_for_report(worker, 2)

        _reset(worker, 0)
        publish(3)

        worker.wait_for(2, 3)
        _wait_for_report(worker, 3)
    publish(4)
    (queue,) = queues(servers.rocketmq_name_server(), worker.topic)
    eventually(lambda: queue.offsets().stop == 4)

    _reset(worker, -1)

    worker.read(2, 3, 4)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("count", "reason"),
    [(1, "ends at offset 1"), (3, "another message in place of the last one read")],
    ids=["shorter", "longer"],
)
def test_a_recreated_topic_is_a_gap(topic, worker, publish, count, reason):
    publish(1, 2)
    worker.read(1, 2)

    _recreate(topic)
    publish(*range(10, 10 + count))
    (queue,) = queues(servers.rocketmq_name_server(), topic)
    eventually(lambda: queue.offsets().stop == count)

    with worker.application() as app:
        assert reason in wait_for_gap(app)
    assert worker.handled == [1, 2]


def test_a_topic_that_is_recreated_and_refilled_during_a_long_poll_is_a_gap(
    topic, worker, publish, monkeypatch
):
    monkeypatch.setattr(queue_reader, "_RESET_CHECK_SECONDS", 600)
    with worker.application() as app:
        publish(1)
        worker.wait_for(1)
        _wait_for_report(worker, 1)

        _recreate(topic)
        publish(2, 3)

        wait_for_gap(app)
    assert worker.handled == [1]
