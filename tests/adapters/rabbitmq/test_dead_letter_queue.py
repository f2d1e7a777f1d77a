"""Reading, redriving and discarding dead letters on RabbitMQ."""

import datetime as dt
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from pragmatic_ddd.errors import InfrastructureError
from pragmatic_ddd_rabbitmq import RabbitMqDeadLetterQueue, dead_letter_queue
from tests.adapters.rabbitmq.test_broker_contract import _rabbitmq
from tests.broker_suites.dead_letter_queues import (
    DeadLetterQueueTests,
    ids_of,
    no_progress,
    wait_for_letters,
)
from tests.support.shops.events import OrderPaid
from tests.support.shops.rabbitmq import a_config, an_event_manager, an_order_paid
from tests.support.waiting import eventually

pytestmark = pytest.mark.service("rabbitmq")


class TestQuorumQueue(DeadLetterQueueTests):
    @pytest.fixture
    def broker(self):
        with _rabbitmq(max_attempts=2) as broker:
            yield broker


@pytest.mark.slow
class TestClassicQueues(DeadLetterQueueTests):
    @pytest.fixture
    def broker(self):
        with _rabbitmq(max_attempts=2, durability="classic", queues=3) as broker:
            yield broker


def a_queue(space, **changes):
    settings = {"url": space.client.url, "consumer_group": space.group}
    return RabbitMqDeadLetterQueue(a_config(**settings | changes))


def put_letters(space, count, **changes):
    """Create the dead-letter queue as the first release did, and fill it."""
    name = space.queue(f"{space.group}-dead-letter", queue_type="quorum", overflow="reject-publish")
    space.client.exchange(name, "fanout")
    space.client.bind(name, name)
    for number in range(count):
        headers = {
            "cloudEvents_specversion": "1.0",
            "cloudEvents_id": str(number),
            "cloudEvents_type": "paid",
            "cloudEvents_subject": "a",
            "dead_letter_exchange": space.exchange,
            "dead_letter_at": dt.datetime.now(dt.UTC).isoformat(),
        }
        space.client.publish(name, "paid", b"%d" % number, headers | changes)
    return name


def a_consumer(space, handler):
    events = an_event_manager(space.exchange, url=space.client.url, consumer_group=space.group)
    events.register_subscriber("stock", OrderPaid, handler)
    return events


def let_the_broker_dead_letter(space):
    with a_consumer(space, print):
        pass
    with an_event_manager(space.exchange, url=space.client.url) as events:
        events.publish(event := an_order_paid())
    with space.client._channel() as channel:
        taken = []
        channel.basic_consume(space.group, callback=taken.append)
        while not taken:
            channel.connection.drain_events(timeout=10)
        channel.basic_reject(taken[0].delivery_tag, requeue=False)
    return event


def test_reading_keeps_the_queue_order_and_every_operator_sees_all_letters(space):
    name = put_letters(space, 40)
    queue = a_queue(space)

    with ThreadPoolExecutor(4) as operators:
        looks = list(operators.map(lambda _: list(queue.read()), range(8)))

    bodies = [b"%d" % number for number in range(40)]
    assert [[letter.payload for letter in look] for look in looks] == [bodies] * 8
    eventually(lambda: space.client.ready(name) == 40)
    assert [found.body for found in space.client.messages(name)] == bodies  # this reorders it
    assert list(queue.read()) == looks[0]


@pytest.mark.slow
def test_a_second_operator_gets_an_error_during_a_long_call(space):
    put_letters(space, 2)
    queue, impatient = a_queue(space), a_queue(space, confirm_timeout=dt.timedelta(seconds=0.5))

    def look(_):
        with pytest.raises(InfrastructureError, match="another operator"):
            list(impatient.read())

    assert queue.discard(ids_of(queue.read())[:1], look) == 1
    assert [letter.payload for letter in queue.read()] == [b"1"]


@pytest.mark.parametrize("has_exchange", [False, True])
def test_a_copy_that_no_queue_accepts_removes_nothing(space, has_exchange):
    put_letters(space, 2)
    if has_exchange:
        space.client.exchange(space.group, "fanout")
    queue = a_queue(space)
    ids = ids_of(queue.read())

    with pytest.raises(InfrastructureError, match=f"cannot redrive {ids[0]}"):
        queue.redrive(ids, no_progress)

    assert ids_of(queue.read()) == ids


@pytest.mark.slow
def test_identical_letters_are_merged_and_dropped_headers_are_reported(space):
    for _ in range(2):
        put_letters(space, 1, dead_letter_at="", dead_letter_dropped_headers="3")
    queue = a_queue(space)

    (letter,) = queue.read()

    assert "3 of its headers" in letter.problem
    assert queue.discard([letter.id], no_progress) == 1
    assert list(queue.read()) == []


def test_a_message_that_the_broker_dead_lettered_is_redriven_to_the_group_only(space):
    space.keep_everything()
    event = let_the_broker_dead_letter(space)
    queue = a_queue(space)
    (letter,) = wait_for_letters(queue, 1)
    assert (letter.topic, letter.error) == (space.exchange, "dead-lettered by RabbitMQ: rejected")
    assert letter.failed_at is not None

    handled = []
    with a_consumer(space, handled.append):
        assert queue.redrive([letter.id], no_progress) == 1
        eventually(lambda: handled == [event])

    assert space.client.ready(space.everything) == 1


@pytest.mark.slow
def test_a_large_discard_removes_every_letter(space):
    put_letters(space, 2500)
    queue = a_queue(space)

    assert queue.discard(ids_of(queue.read()), no_progress) == 2500
    assert list(queue.read()) == []


@pytest.mark.slow
def test_a_call_that_outlasts_the_heartbeat_keeps_its_connection(space, monkeypatch):
    put_letters(space, 30)
    queue = a_queue(space, heartbeat=dt.timedelta(seconds=1))
    last = ids_of(queue.read())[-1]
    describe = dead_letter_queue.dead_letter_of

    def as_slowly_as_a_long_queue(*arguments, **keywords):
        time.sleep(0.1)
        return describe(*arguments, **keywords)

    with monkeypatch.context() as patch:
        patch.setattr(dead_letter_queue, "dead_letter_of", as_slowly_as_a_long_queue)
        assert queue.discard([last], no_progress) == 1

    assert len(list(queue.read())) == 29
