"""Every queue has a reader while topics and subscriptions change."""

import pytest

from tests.adapters.rocketmq.pull.group import Handler, eventually
from tests.services.admin import create_topic
from tests.services.rocketmq import name_server_port
from tests.support.shops.rocketmq import unique
from tests.support.tcp_gate import TcpGate

pytestmark = pytest.mark.service("rocketmq-broker")


def test_a_topic_that_is_created_after_the_start_is_read_from_its_first_event(group, caplog):
    topic = unique("late")
    handler = Handler()
    member = group.join(handler, topic=topic)
    assert not member.check_health().is_ready
    assert "a topic does not exist" in member.check_health().detail
    assert f"no route for topic {topic}" in caplog.text

    create_topic(topic, 1)
    group.publish([0, 1], topic=topic)

    assert eventually(lambda: handler.handled == [0, 1])
    assert eventually(lambda: member.check_health().is_ready)


def test_an_unreachable_name_server_is_not_reported_as_a_missing_topic(group):
    gate = group.enter_context(TcpGate(("127.0.0.1", name_server_port().number)))

    with gate.shut():
        member = group.join(Handler(), name_server=f"127.0.0.1:{gate.port}")
        assert member.check_health().detail == "no name server can be used"

    assert eventually(lambda: member.check_health().is_ready)


def test_an_added_queue_is_read(group, caplog):
    caplog.set_level("INFO")
    handler = Handler()
    group.join(handler)

    group.set_queue_count(2)
    group.publish([0], queue=1)

    assert eventually(lambda: handler.handled == [0])
    assert f"holds {group.topic}/0, {group.topic}/1 on broker" in caplog.text


def test_a_topic_that_only_one_member_reads_has_no_unread_queue(group):
    other_topic = unique("other")
    create_topic(other_topic, 1)
    group.set_queue_count(2)
    handler = Handler()
    group.join(Handler(), topic=other_topic)
    group.join(handler)

    group.publish([0], queue=0)
    group.publish([1], queue=1)

    assert eventually(lambda: sorted(handler.handled) == [0, 1])


def test_a_retry_that_a_concurrent_java_consumer_has_left_is_handled(group):
    handler = Handler()
    retry_topic = f"%RETRY%{group.name}"
    create_topic(retry_topic, 1)
    group.publish([7], topic=retry_topic, RETRY_TOPIC=group.topic)

    group.join(handler)

    assert eventually(lambda: handler.handled == [7])
    assert group.offsets() == [0]


def test_consuming_outlasts_a_name_server_outage(group, caplog):
    gate = group.enter_context(TcpGate(("127.0.0.1", name_server_port().number)))
    handler = Handler()
    member = group.join(handler, name_server=f"127.0.0.1:{gate.port}")

    with gate.shut():
        assert eventually(lambda: "cannot look up topic" in caplog.text)
        group.publish([0])

        assert eventually(lambda: handler.handled == [0])
        assert member.check_health().is_ready
