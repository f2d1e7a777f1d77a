"""Reading, redriving and discarding dead letters. The gRPC adapter shares the reading code."""

import datetime as dt
import json
import socket
import time

import pytest

from pragmatic_ddd.errors import InfrastructureError
from pragmatic_ddd_rocketmq import RocketMqDeadLetterQueue
from tests.adapters.rocketmq.letters import ids, no_progress, plant
from tests.adapters.rocketmq.stand_in import silent_broker
from tests.adapters.rocketmq.test_broker_contract import gated_broker
from tests.broker_suites.dead_letter_queues import DeadLetterQueueTests
from tests.services import remoting
from tests.services.admin import create_topic, has_route
from tests.services.rocketmq import broker_port
from tests.services.rocketmq_messages import stored_messages
from tests.support import servers
from tests.support.shops.events import OrderPaid
from tests.support.shops.rocketmq import (
    a_config,
    a_message,
    a_stored_event,
    an_event_manager,
    unique,
    warm_up,
)
from tests.support.waiting import holds

pytestmark = pytest.mark.service("rocketmq")

_SHORT = dt.timedelta(seconds=0.2)


class TestRocketMq(DeadLetterQueueTests):
    @pytest.fixture
    def broker(self):
        with gated_broker(attempts=1) as broker:  # each retry would take a second
            yield broker


@pytest.fixture
def queue():
    group = unique("warehouse")
    create_topic(f"{group}-dead-letter", 2)
    return RocketMqDeadLetterQueue(a_config(consumer_group=group))


def test_looking_creates_neither_the_topic_nor_the_group(queue):
    plant(queue)
    absent = RocketMqDeadLetterQueue(a_config(consumer_group=unique("absent")))

    assert (ids(queue), ids(absent)) == (["broker-a-0-0"], [])
    assert an_event_manager("none", consumer_group=absent.group).diagnose([]) == []

    groups = json.loads(remoting.request(broker_port(), 201).body)["subscriptionGroupTable"]
    assert not {queue.group, absent.group} & groups.keys()
    assert not has_route(f"{absent.group}-dead-letter")


def test_a_copy_goes_to_the_queue_of_its_aggregate_and_a_marker_to_that_of_its_letter(
    queue, topic, events
):
    aggregates = [f"order-{number}" for number in range(6)]
    for aggregate in aggregates:
        events.publish_stored(a_stored_event(aggregate_id=aggregate))
        plant(queue, queue_index=1, dead_letter_topic=topic, ce_subject=aggregate)
    first = next(queue.read())
    assert (first.attempts, first.error, first.problem) == (17, "ValueError: größer", None)
    resolved = ids(queue)

    assert queue.redrive(resolved, no_progress) == 6

    messages = stored_messages(topic)
    assert len(messages) == 12
    assert len({(message.properties["ce_subject"], message.queue) for message in messages}) == 6
    copy = next(
        message.properties for message in messages if "dead_letter_at" in message.properties
    )
    assert copy["ce_consumergroup"] == queue.group
    assert [name for name in copy if name.startswith("dead_letter_")] == ["dead_letter_at"]
    marker = stored_messages(f"{queue.group}-dead-letter")[-1]
    assert (marker.queue, marker.properties["dead_letter_resolved"]) == (1, ",".join(resolved))
    assert not {"ce_type", "dead_letter_at"} & marker.properties.keys()


def test_more_letters_than_one_pull_returns_are_read_in_the_order_of_failure(queue):
    plant(queue, queue_index=1, ce_id="0")
    time.sleep(0.002)  # the broker records milliseconds
    for number in range(1, 40):
        plant(queue, ce_id=str(number))

    assert queue.discard(["broker-a-0-0", "broker-a-0-35"], no_progress) == 2

    remaining = [int(letter.message_id) for letter in queue.read()]
    assert remaining == [number for number in range(40) if number not in (1, 36)]


def test_a_read_omits_letters_that_arrive_after_its_start(queue):
    for _ in range(33):  # the last one needs a second pull
        plant(queue)
    letters = queue.read()
    next(letters)

    plant(queue)
    plant(queue, queue_index=1)

    assert len(list(letters)) == 32


def test_a_body_that_the_native_client_compressed_is_decompressed(queue, native):
    topic, body = f"{queue.group}-dead-letter", b'{"note":"' + b"x" * 20_000 + b'"}'
    warm_up(native, topic)
    native._producer.send(a_message(topic=topic, body=body))

    assert holds(
        lambda: [letter.payload for letter in queue.read()] == [body], dt.timedelta(seconds=10)
    )


@pytest.mark.parametrize(
    ("changes", "problem"),
    [
        ({"dead_letter_altered": "body"}, "was altered"),
        ({"dead_letter_topic": "shop.events"}, "its copy cannot be sent"),
    ],
)
def test_a_letter_whose_copy_would_be_wrong_has_a_problem_and_stays(queue, changes, problem):
    plant(queue, **changes)

    assert queue.redrive(ids(queue), no_progress) == 0

    (letter,) = queue.read()
    assert problem in letter.problem


def test_a_failed_send_keeps_the_letter_and_its_successors(queue, topic, monkeypatch):
    from pragmatic_ddd_rocketmq import messages

    monkeypatch.setattr(messages, "checked_topic", lambda name: name)
    for destination in (topic, "SELF_TEST_TOPIC", topic):  # the broker rejects the second
        plant(queue, dead_letter_topic=destination)
    before = ids(queue)

    with pytest.raises(InfrastructureError, match="cannot redrive a dead letter"):
        queue.redrive(before, no_progress)

    assert ids(queue) == before[1:]
    assert len(stored_messages(topic)) == 1


def test_a_repair_group_ignores_markers(queue):
    plant(queue)
    queue.discard(ids(queue), no_progress)
    plant(queue, body=b'{"aggregate_id": "order-1", "total": 7}', ce_id="event-2")
    group, topic, handled = unique("repair"), f"{queue.group}-dead-letter", []
    create_topic(f"{group}-dead-letter", 1)
    manager = an_event_manager(topic, consumer_group=group, max_reconsume_times=0)
    manager.register_subscriber("repair", OrderPaid, handled.append)

    with manager:
        assert holds(lambda: len(handled) == 2, dt.timedelta(seconds=60))
        assert manager.check_health().is_ready

    assert ids(manager.dead_letter_queue()) == []
    assert not manager.check_health().is_live


def test_a_silent_broker_is_an_error():
    with silent_broker() as address:
        settings = {"name_server": address, "consumer_group": "billing", "send_msg_timeout": _SHORT}
        with pytest.raises(InfrastructureError, match="cannot reach broker silent"):
            ids(an_event_manager("events", **settings).dead_letter_queue())


def test_a_name_server_that_is_down_is_skipped_and_reported(queue):
    plant(queue)
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{closed.getsockname()[1]}"
        alone, both = (
            an_event_manager("events", name_server=name_server, consumer_group=queue.group)
            for name_server in (address, f"{address};{servers.rocketmq_name_server()}")
        )

        assert len(ids(both.dead_letter_queue())) == 1
        with pytest.raises(InfrastructureError, match="no route for topic"):
            ids(alone.dead_letter_queue())
        findings = alone.diagnose(["events"]) + both.diagnose([])

    assert [finding.severity for finding in findings] == ["error", "warning"]
    assert all(
        address in finding.problem and "rocketmq.name-server" in finding.fix for finding in findings
    )
