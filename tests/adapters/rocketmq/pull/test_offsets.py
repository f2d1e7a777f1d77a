"""What the built-in consumer pulls and commits, and how it follows a changed offset."""

import pytest

from pragmatic_ddd_rocketmq.pull import queue_reader
from pragmatic_ddd_rocketmq_remoting.protocol import RequestCode, ResponseCode
from tests.adapters.rocketmq.pull.group import Handler, eventually
from tests.services.rocketmq import broker_port
from tests.support.tcp_gate import TcpGate

pytestmark = pytest.mark.service("rocketmq-broker")

_DELETE_TOPIC_IN_BROKER = 215
_INVOKE_BROKER_TO_RESET_OFFSET = 222


def reset(group, timestamp):
    """Send the request of ``mqadmin resetOffsetByTime``; -1 is the end of the queue."""
    response = group.request(
        _INVOKE_BROKER_TO_RESET_OFFSET, group=group.name, timestamp=str(timestamp), isForce="true"
    )
    assert response.code == 0, response.remark


def test_an_empty_poll_does_not_commit_the_event_of_a_running_handler(group, monkeypatch):
    codes = []
    receive = queue_reader.QueueReader.receive

    def record(reader, response):
        receive(reader, response)
        if reader.queue.topic == group.topic:
            codes.append(response.code)

    monkeypatch.setattr(queue_reader.QueueReader, "receive", record)
    group.set_queue_count(2)
    handler = Handler(blocks_on=[1])
    group.publish([0, 1])
    group.join(handler)

    assert eventually(lambda: codes.count(ResponseCode.PULL_NOT_FOUND) >= 2)
    group.publish([2], queue=1)  # its commit shows that the consumer has had time for one
    assert eventually(lambda: group.offsets()[1] == 1)
    assert group.offsets() == [1, 1]
    handler.resume.set()
    assert eventually(lambda: group.offsets() == [2, 1])


@pytest.mark.parametrize(("count", "padding", "limit"), [(100, 0, 64), (8, 300_000, 4)])
def test_prefetching_is_limited_and_resumes(group, monkeypatch, count, padding, limit):
    monkeypatch.setattr(queue_reader, "_PREFETCH_MESSAGES", 64)
    group.set_queue_count(2)
    handler = Handler(blocks_on=[0])
    group.publish(range(count), padding=padding)
    lanes = group.join(handler)._consumer.source._lanes

    assert eventually(lambda: lanes.runnable >= limit)
    group.publish([-1], queue=1)
    assert eventually(lambda: group.offsets() == [0, 1])
    assert eventually(lambda: lanes.runnable == limit)
    handler.resume.set()
    assert eventually(lambda: handler.handled == [-1, *range(count)])


@pytest.mark.parametrize("check_seconds", [0.1, 600], ids=["stored-offset", "pull-response"])
def test_a_reset_replays_events(group, monkeypatch, caplog, check_seconds):
    monkeypatch.setattr(queue_reader, "_RESET_CHECK_SECONDS", check_seconds)
    handler = Handler()
    group.join(handler)
    group.publish([0, 1])
    assert eventually(lambda: group.offsets() == [2])

    reset(group, 0)
    group.publish([2])

    assert eventually(lambda: handler.handled[2:][-3:] == [0, 1, 2])
    assert "was reset to offset 0" in caplog.text


def test_a_reset_skips_a_backlog_that_has_stopped_the_pulls(group, monkeypatch, caplog):
    monkeypatch.setattr(queue_reader, "_PREFETCH_MESSAGES", 1)
    handler = Handler(blocks_on=[0])
    group.publish([0, 1, 2])
    group.join(handler)
    assert eventually(lambda: handler.begun)

    reset(group, -1)

    assert eventually(lambda: "was reset to offset 3" in caplog.text)
    group.publish([3])
    handler.resume.set()
    assert eventually(lambda: group.offsets() == [4])
    assert handler.handled == [0, 3]
    assert caplog.text.count("was reset") == 1


def test_a_recreated_topic_is_read_from_its_first_event(group, caplog):
    gate = group.enter_context(TcpGate(("127.0.0.1", broker_port().number)))
    handler = Handler()
    group.join(handler, through=f"127.0.0.1:{gate.port}")
    group.publish([0, 1])
    assert eventually(lambda: group.offsets() == [2])

    with gate.silent():
        assert group.request(_DELETE_TOPIC_IN_BROKER).code == 0
        group.set_queue_count(1)
        group.publish([10, 11, 12])

    assert eventually(lambda: handler.handled[-3:] == [10, 11, 12])
    assert "no longer has the group's offset" in caplog.text


def test_an_offset_beyond_the_end_is_reported_and_corrected(group, caplog):
    handler = Handler()
    group.join(handler).shutdown()
    group.request(RequestCode.UPDATE_CONSUMER_OFFSET, queueId="0", commitOffset="50")

    group.join(handler)

    assert eventually(lambda: group.offsets() == [0])
    group.publish([0])
    assert eventually(lambda: handler.handled == [0])
    (error,) = [record for record in caplog.records if record.levelname == "ERROR"]
    assert "offset 50 is beyond the end" in error.getMessage()
