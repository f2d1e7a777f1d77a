"""Whatever the broker loses or repeats, own subscribers get what they get without a broker.

To run more stories, set ``OWN_WORK_SEEDS`` to their number, and pass ``-m ""``.
"""

import os

import pytest
import sqlalchemy as sa

from tests.adapters.app.runtime.own_work.generated.brokers import (
    KafkaTopic,
    RabbitMqTopic,
    RedisTopic,
    RocketMqTopic,
    Topic,
)
from tests.adapters.app.runtime.own_work.generated.driver import Driver
from tests.adapters.app.runtime.own_work.generated.stories import a_story
from tests.support.durable.service import on_servers


def seeds(*, in_ci, total):
    numbers = range(int(os.environ.get("OWN_WORK_SEEDS", total)))
    slow = [pytest.param(seed, marks=pytest.mark.slow) for seed in numbers[in_ci:]]
    return pytest.mark.parametrize("seed", [*numbers[:in_ci], *slow])


@pytest.fixture
def check(engine, tmp_path):
    reference_engine = sa.create_engine(f"sqlite:///{tmp_path / 'without_broker.db'}")

    def check(topic_class, seed):
        story = a_story(seed)
        expected = Driver(reference_engine, Topic(), story).play()

        with topic_class() as topic:
            handled = Driver(engine, topic, story).play()

        assert expected
        assert handled == expected, story
        commits = [step[1] for step in story.steps if step[0] == "commit"]
        for (subscriber, aggregate), labels in handled.items():
            if subscriber in ("ledger", "invoices"):  # they take part from the start
                assert labels == [
                    label
                    for messages in commits
                    for kind, label in messages
                    if label[0] == aggregate and (kind == "job") == (subscriber == "invoices")
                ]

    yield check
    reference_engine.dispose()


@pytest.mark.service("redis")
@seeds(in_ci=3, total=40)
def test_own_subscribers_get_the_same_with_and_without_a_broker(check, seed):
    check(RedisTopic, seed)


@pytest.mark.service("redis")
@on_servers
@seeds(in_ci=1, total=10)
def test_a_story_on_a_database_server(check, seed):
    check(RedisTopic, seed)


@pytest.mark.parametrize(
    "topic_class",
    [
        pytest.param(topic, id=topic.broker, marks=pytest.mark.service(topic.broker))
        for topic in (KafkaTopic, RocketMqTopic, RabbitMqTopic)
    ],
)
@seeds(in_ci=0, total=10)
def test_a_story_on_another_broker(check, topic_class, seed):
    check(topic_class, seed)
