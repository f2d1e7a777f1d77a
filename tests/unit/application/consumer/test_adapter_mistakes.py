"""Ordinary mistakes and failures of a ``BrokerAdapter`` neither lose nor stall an event."""

import asyncio
import concurrent.futures
import contextlib
import datetime as dt
import sys
import threading

import pytest

from pragmatic_ddd.application.consumer import BrokerAdapter, BrokerAdapterConfig, WireMessage
from pragmatic_ddd.errors import EventPublishError
from pragmatic_ddd.testing.broker.binding import ParcelDesk, parcels
from pragmatic_ddd.testing.event_manager import CONTRACT_EVENTS, ParcelSent
from pragmatic_ddd_orjson import EventTypeRegistry, OrjsonEventSerializer
from tests.support.brokers.topics import only
from tests.support.forked import exit_codes, in_child
from tests.support.script import needs_fork
from tests.support.waiting import eventually

_SERIALIZER = OrjsonEventSerializer(EventTypeRegistry(*CONTRACT_EVENTS))
_SHORT = dt.timedelta(milliseconds=100)


class ListAdapter(BrokerAdapter):
    """A log in memory. As on Kafka, a connection has a cursor, and a group has an offset."""

    config_prefix = "list"
    batch_size = 1

    def __init__(self, **settings):
        super().__init__(_SERIALIZER, BrokerAdapterConfig(consumer_group="desk", **settings))
        self.topics = only("parcels")
        self.log = []
        self.offset = 0
        self.connections = 0

    def connect(self):
        self.cursor = self.offset
        self.connections += 1

    def disconnect(self):
        pass

    def send(self, topic, partition, message):
        self.log.append(WireMessage(message.headers, message.body, handle=len(self.log)))
        return str(len(self.log))

    def receive(self, topic, partition, group):
        messages = self.log[self.cursor : self.cursor + self.batch_size]
        self.cursor += len(messages)
        return messages

    def acknowledge(self, message):
        self.offset = message.handle + 1

    def has_topic(self, topic):
        return True

    def create_topic(self, topic):
        pass


@contextlib.contextmanager
def consuming(adapter):
    desk = ParcelDesk()
    adapter.register_subscriber("desk", ParcelSent, desk.handle)
    with adapter:
        yield desk


def wait_for_numbers(desk, numbers):
    eventually(lambda: desk.numbers_done("p-1") == numbers, desk.done.so_far, seconds=10)


def fill(adapter, count):
    with ListAdapter() as publisher:
        publisher.publish_all(parcels("p-1", count))
    adapter.log = publisher.log


@pytest.mark.parametrize("error", [KeyError("header"), asyncio.CancelledError(), SystemExit()])
def test_a_message_that_receive_took_before_it_failed_is_not_skipped(error):
    class FailingOnce(ListAdapter):
        def receive(self, topic, partition, group):
            messages = super().receive(topic, partition, group)
            if self.connections == self.cursor == 1:
                raise error
            return messages

    adapter = FailingOnce()
    fill(adapter, 2)

    with consuming(adapter) as desk:
        wait_for_numbers(desk, [0, 1])


@pytest.mark.parametrize("is_async", [False, True])
def test_a_connect_that_exits_is_repeated(is_async):
    class Exiting(ListAdapter):
        def connect(self):
            return self.connect_later() if is_async else self.connect_now()

        def connect_now(self):
            super().connect()
            if self.connections == 1:
                sys.exit("no credentials yet")

        async def connect_later(self):
            self.connect_now()

    adapter = Exiting(timeout=_SHORT)
    fill(adapter, 1)

    with consuming(adapter) as desk:
        wait_for_numbers(desk, [0])


@pytest.mark.parametrize("result", [None, concurrent.futures.Future()])
def test_a_send_that_does_not_return_an_id_is_not_a_confirmation(result):
    class Hasty(ListAdapter):
        def send(self, topic, partition, message):
            return result

    with Hasty() as adapter, pytest.raises(EventPublishError, match="send must wait for"):
        adapter.publish_all(parcels("p-1", 1))


def test_a_blocking_call_without_a_timeout_is_reported_and_its_connection_is_replaced(caplog):
    woken = threading.Event()

    class Hanging(ListAdapter):
        def receive(self, topic, partition, group):
            if self.connections == 1:
                woken.wait(60)
                return []
            return super().receive(topic, partition, group)

    adapter = Hanging(timeout=_SHORT)
    fill(adapter, 1)

    with consuming(adapter) as desk:
        try:
            eventually(lambda: adapter.connections > 1, seconds=10)
            assert not adapter.check_health().is_ready
        finally:
            woken.set()
        wait_for_numbers(desk, [0])
        eventually(lambda: adapter.check_health().is_ready)

    assert "receive has not returned within 0.1 s" in caplog.text


def test_an_adapter_may_name_its_own_lock_as_it_likes():
    class Locking(ListAdapter):
        def __init__(self):
            super().__init__(timeout=_SHORT)
            self._lock = threading.Lock()

        def has_topic(self, topic):
            return not self._lock.locked()

    assert Locking().diagnose(["parcels"]) == []


@pytest.mark.parametrize("name", ["_connect", "_send", "_publish"])
def test_a_helper_that_would_replace_a_method_of_the_library_is_rejected(name):
    with pytest.raises(TypeError, match=rf"Mine\.{name} would replace"):
        type("Mine", (ListAdapter,), {name: lambda self: None})


def test_the_group_exists_before_the_first_send_after_an_outage():
    class KeepsOnlyForGroups(ListAdapter):
        is_up = False
        has_group = False

        def connect(self):
            if not self.is_up:
                raise ConnectionRefusedError
            super().connect()

        def subscribe(self, topic, partition, group):
            threading.Event().wait(0.2)  # a send that did not wait would overtake this
            self.has_group = True

        def send(self, topic, partition, message):
            return super().send(topic, partition, message) if self.has_group else "dropped"

    def is_published():
        with contextlib.suppress(EventPublishError):
            return adapter.publish_all(parcels("p-1", 1))

    adapter = KeepsOnlyForGroups()

    with consuming(adapter) as desk:
        adapter.is_up = True
        eventually(is_published)
        wait_for_numbers(desk, [0])


def test_a_dead_letter_is_kept_by_a_broker_that_keeps_nothing_without_a_group():
    subscribed = []
    kept = []

    class KeepsOnlyForGroups(ListAdapter):
        def subscribe(self, topic, partition, group):
            subscribed.append(topic)

        def send(self, topic, partition, message):
            if topic in subscribed:
                kept.append(message.body)
            return "1"

    adapter = KeepsOnlyForGroups()
    fill(adapter, 2)
    adapter.log = [WireMessage(sent.headers, b"?", handle=sent.handle) for sent in adapter.log]

    with consuming(adapter):
        eventually(lambda: adapter.offset == 2)

    assert kept == [b"?", b"?"]
    assert subscribed == ["parcels", "desk-dead-letter"]


def test_equal_bodies_without_ids_are_not_taken_for_a_redelivery():
    class LosingAConfirmation(ListAdapter):
        def acknowledge(self, message):
            super().acknowledge(message)
            if self.connections == 1:
                raise TimeoutError

    def decode(message):
        number = message.headers["number"]
        return ParcelSent(event_id=f"parcel-{number}", aggregate_id="p-1", number=int(number))

    adapter = LosingAConfirmation()
    adapter.log = [WireMessage({"number": str(number)}, b"", handle=number) for number in (0, 1)]
    adapter.formats = {"parcels": decode}

    with consuming(adapter) as desk:
        wait_for_numbers(desk, [0, 1])


def test_later_messages_are_not_released_while_a_handler_has_an_earlier_one():
    released = []
    has_started = threading.Event()
    may_finish = threading.Event()

    class Releasing(ListAdapter):
        batch_size = 3

        def release(self, message):
            released.append(message.handle)

    def handle(event):
        has_started.set()
        may_finish.wait(60)

    adapter = Releasing(shutdown_timeout=_SHORT)
    fill(adapter, 3)
    adapter.register_subscriber("desk", ParcelSent, handle)

    with adapter:
        assert has_started.wait(20)
    may_finish.set()

    assert released == []


@needs_fork
def test_a_forked_child_does_not_use_its_parents_connection_for_a_diagnosis():
    def reports_the_fork():
        (finding,) = adapter.diagnose(["parcels"])
        assert "forked" in finding.problem

    with ListAdapter() as adapter:
        assert exit_codes([in_child(reports_the_fork)]) == [0]
