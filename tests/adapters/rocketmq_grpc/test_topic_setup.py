"""``create_topics``, which the proxy's stricter needs distinguish from the other adapter's."""

import datetime as dt

import pytest

from pragmatic_ddd.application.topic_setup import TopicOptions
from pragmatic_ddd.errors import ConfigurationError
from tests.services.admin import create_consumer_group, create_topic
from tests.support import servers
from tests.support.shops.rocketmq_grpc import an_event_manager, unique
from tests.support.waiting import holds

pytestmark = pytest.mark.service("rocketmq-grpc")


def a_manager(topic, group, **settings):
    name_server = servers.rocketmq_name_server()
    return an_event_manager(topic, consumer_group=group, name_server=name_server, **settings)


def test_created_topics_and_group_pass_the_diagnosis():
    topic, group = unique("events"), unique("billing")
    manager = a_manager(topic, group, delay=dt.timedelta(seconds=5))

    results = manager.create_topics([topic], TopicOptions(queues=2))

    assert [result.name for result in results] == [
        topic,
        f"{group}-dead-letter",
        f"{group}-delay",
        group,
    ]
    assert {result.status for result in results} == {"created"}
    assert holds(lambda: manager.diagnose([topic]) == [], dt.timedelta(seconds=60))


def test_a_wrong_type_and_an_unordered_group_are_reported_and_kept():
    topic, group = unique("normal"), unique("billing")
    create_topic(topic, 3)
    create_consumer_group(group, orderly=False)

    for _ in range(2):
        normal, _, unordered = a_manager(topic, group).create_topics([topic], TopicOptions())

        assert (normal.status, unordered.status) == ("failed", "failed")
        assert normal.detail.endswith(f"-t {topic} -r 3 -w 3 -p 6 -a +message.type=FIFO")
        assert unordered.detail.endswith(f"-g {group} -o true -r 1000000")


def test_the_name_server_is_required():
    with pytest.raises(ConfigurationError, match=r"rocketmq-grpc\.name-server"):
        an_event_manager("events").create_topics(["events"], TopicOptions())
