"""The event manager against a real broker: what the contracts do not ask."""

import datetime as dt
import logging

import pytest

from pragmatic_ddd.errors import (
    BrokerUnavailableError,
    ConfigurationError,
    EventPublishError,
    EventRejectedError,
)
from pragmatic_ddd.ports import IPipelinedEventPublisher, Receipt
from pragmatic_ddd_kafka import KafkaEventManager, KafkaStartError
from tests.support.script import needs_fork, run_program
from tests.support.shops.events import OrderPaid
from tests.support.shops.kafka import Topics, a_stored_event, an_event_manager, topics_of, unique

_PROGRAMS = "tests.adapters.kafka.programs.event_manager"

pytestmark = pytest.mark.service("kafka")


def test_manager_is_a_pipelined_publisher(events: KafkaEventManager) -> None:
    publisher: IPipelinedEventPublisher = events

    (answer,) = publisher.publish_many([a_stored_event()])

    assert isinstance(answer, Receipt)


def test_a_receipt_names_topic_partition_and_offset(events: KafkaEventManager, topic: str) -> None:
    first = events.publish_stored(a_stored_event()).text
    second = events.publish_stored(a_stored_event()).text

    assert first.startswith(f"{topic}/")
    assert first.endswith("@0")
    assert second == first.replace("@0", "@1")


def test_invalid_message_does_not_fail_the_others(events: KafkaEventManager, topic: str) -> None:
    messages = [
        a_stored_event(aggregate_id="1"),
        a_stored_event(aggregate_id="2", payload=b"x" * 1_000_001),
        a_stored_event(aggregate_id="3\ud800"),
        a_stored_event(aggregate_id="4"),
    ]

    answers = events.publish_many(messages)

    assert [type(answer) for answer in answers] == [
        Receipt,
        EventRejectedError,
        EventRejectedError,
        Receipt,
    ]
    too_large = answers[1]
    assert isinstance(too_large, EventRejectedError)
    assert "1000001 bytes, at most 1000000" in str(too_large)
    assert too_large.topic == topic


def test_the_cause_of_an_error_is_kept(events: KafkaEventManager) -> None:
    events.topics = topics_of(unique("missing"))

    with pytest.raises(EventPublishError, match="UNKNOWN_TOPIC") as caught:
        events.publish_stored(a_stored_event())

    assert caught.value.retryable
    assert caught.value.__cause__ is not None


def test_many_messages_before_the_start_are_each_unavailable(topic: str) -> None:
    manager = an_event_manager(topic)

    answers = manager.publish_many([a_stored_event(aggregate_id=of) for of in ("1", "2")])

    assert [type(answer) for answer in answers] == [BrokerUnavailableError] * 2


def test_the_durability_is_the_one_that_was_chosen(topic: str, topics: Topics) -> None:
    assert an_event_manager(topic).durability.name == "all"
    assert "acks=all" in an_event_manager(topic).durability.sent_means

    with an_event_manager(topic, durability="leader") as weaker:
        assert weaker.durability.name == "leader"
        assert weaker.publish_stored(a_stored_event()).text.endswith("@0")


def test_a_check_at_start_needs_a_broker(topic: str) -> None:
    manager = an_event_manager(topic, bootstrap_servers="127.0.0.1:1", check_at_start=True)

    with pytest.raises(KafkaStartError, match=r"Kafka at 127\.0\.0\.1:1"):
        manager.start()

    manager.config = an_event_manager(topic, check_at_start=True).config
    with manager:
        assert manager.publish_stored(a_stored_event()).text


def test_a_check_at_start_needs_the_topics(topic: str, topics: Topics) -> None:
    group = unique("shop")
    manager = an_event_manager(
        topic, check_at_start=True, consumer_group=group, delay=dt.timedelta(seconds=1)
    )
    manager.register_subscriber("stock", OrderPaid, print)

    with pytest.raises(KafkaStartError, match=f"no topic {group}-dead-letter, {group}-delay,"):
        manager.start()

    topics.create(f"{group}-dead-letter", f"{group}-delay")
    with manager:
        pass


def test_setting_rejected_by_the_client_is_named(topic: str) -> None:
    manager = an_event_manager(topic, client_settings=("compression.type=rar",))

    with pytest.raises(ConfigurationError, match=r"compression\.(type|codec)"):
        manager.start()
    with pytest.raises(BrokerUnavailableError):
        manager.publish_stored(a_stored_event())


def test_publishing_to_an_internal_topic_fails(events: KafkaEventManager) -> None:
    events.topics = topics_of("__consumer_offsets")

    with pytest.raises(EventPublishError, match="reserved by Kafka"):
        events.publish_stored(a_stored_event())


def test_publishing_logs_nothing(
    events: KafkaEventManager, caplog: pytest.LogCaptureFixture
) -> None:
    with caplog.at_level(logging.INFO):
        assert events.publish_stored(a_stored_event(event_type="another", payload=b"[1]")).text
    assert not caplog.records


@needs_fork
def test_forked_child_needs_its_own_manager(
    topic: str,
) -> None:
    done = run_program(f"{_PROGRAMS}:publish_in_a_forked_child", topic, timeout_seconds=60)

    assert done.returncode == 0, done.stderr
    first, last = done.stdout.split()
    assert first.endswith("@0")
    assert last.endswith("@2")


@needs_fork
def test_forked_child_exits_normally(topic: str) -> None:
    """The client's threads are not there in a child, which may not wait for them."""
    done = run_program(f"{_PROGRAMS}:exit_in_forked_children", topic, timeout_seconds=60)

    assert done.returncode == 0, done.stderr


def test_process_exits_without_a_shutdown(topic: str) -> None:
    done = run_program(f"{_PROGRAMS}:exit_without_shutdown", topic, timeout_seconds=30)

    assert done.returncode == 3, done.stderr
