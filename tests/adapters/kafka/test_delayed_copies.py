"""When a delayed copy is due, and which errors in sending it use an attempt."""

import datetime as dt
import time

import pytest

from pragmatic_ddd.application.events import EVERYBODY, ReceivedEvent
from pragmatic_ddd.errors import SourceUnavailableError
from pragmatic_ddd_kafka.delayed_copies import DelayedCopies
from pragmatic_ddd_kafka.errors import RejectedTopicError
from pragmatic_ddd_kafka.messages import ReceivedRecord
from tests.support.shops.kafka import a_producer, a_stored_event, unique

DELAY = dt.timedelta(seconds=30)


def seconds_left(*, age: float, topic: str = "shop-delay") -> float:
    copies = DelayedCopies(
        producer=a_producer(bootstrap_servers="nowhere:1"), group="shop", delay=DELAY
    )
    made = int((time.time() - age) * 1000)
    record = ReceivedRecord(topic=topic, partition=0, offset=0, timestamp_ms=made)
    return copies.seconds_left(record)


def test_copy_waits_for_the_remaining_delay() -> None:
    assert seconds_left(age=0) == pytest.approx(30, abs=1)
    assert seconds_left(age=20) == pytest.approx(10, abs=1)
    assert seconds_left(age=30) == 0
    assert seconds_left(age=3000) == 0


def test_future_timestamp_does_not_extend_the_delay() -> None:
    assert seconds_left(age=-3600) == 30


def test_record_of_another_topic_does_not_wait() -> None:
    assert seconds_left(age=0, topic="shop-events") == 0


def test_a_copy_without_a_time_is_due() -> None:
    copies = DelayedCopies(
        producer=a_producer(bootstrap_servers="nowhere:1"), group="shop", delay=DELAY
    )

    assert copies.seconds_left(ReceivedRecord(topic="shop-delay", partition=0, offset=0)) == 0


def send_a_copy(**settings: object) -> None:
    producer = a_producer(**settings)
    producer.start()
    copies = DelayedCopies(producer=producer, group=unique("shop"), delay=DELAY)
    try:
        copies.keep(ReceivedEvent(message=a_stored_event(), addressee=EVERYBODY), None)  # type: ignore[arg-type]  # unused
    finally:
        producer.close(within=dt.timedelta())


def test_unreachable_broker_is_an_outage() -> None:
    with pytest.raises(SourceUnavailableError, match="cannot send a delayed copy"):
        send_a_copy(bootstrap_servers="127.0.0.1:1", send_timeout=dt.timedelta(milliseconds=100))


@pytest.mark.service("kafka")
def test_missing_delay_topic_is_an_ordinary_error() -> None:
    with pytest.raises(RejectedTopicError):
        send_a_copy(send_timeout=dt.timedelta(seconds=30))
