"""Consuming from a real broker: order, dead letters, standbys and shutdown."""

import datetime as dt
import logging
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack
from urllib.parse import urlsplit

import attrs
import pytest

from pragmatic_ddd.ports import Delivery
from pragmatic_ddd_rabbitmq import RabbitMqConfig, RabbitMqEventManager
from pragmatic_ddd_rabbitmq.messages import outgoing
from tests.adapters.rabbitmq.space import Space
from tests.support import servers
from tests.support.shops.events import OrderPaid, OrderPlaced
from tests.support.shops.rabbitmq import a_stored_event, an_event_manager, an_order_paid, stored
from tests.support.tcp_gate import TcpGate
from tests.support.waiting import eventually

pytestmark = pytest.mark.service("rabbitmq")


_HEADERS = (1 << 13).to_bytes(2)  # which properties a message has
_MESSAGE_ID = (1 << 7).to_bytes(2)


def _table(fields: bytes) -> bytes:
    return len(fields).to_bytes(4) + fields


@attrs.define(eq=False)
class Warehouse:
    """A subscriber that records its calls, and fails or blocks for the configured events."""

    done: list[tuple[str, int]] = attrs.field(factory=list)
    begun: list[tuple[str, int]] = attrs.field(factory=list)
    overlaps: list[str] = attrs.field(factory=list)
    failing: dict[tuple[str, int], int] = attrs.field(factory=dict)
    gates: dict[tuple[str, int], threading.Event] = attrs.field(factory=dict)
    _active: set[str] = attrs.field(factory=set)
    _lock: threading.Lock = attrs.field(factory=threading.Lock)

    def handle(self, event: OrderPaid) -> None:
        key = event.aggregate_id, event.total
        with self._lock:
            if event.aggregate_id in self._active:
                self.overlaps.append(f"{key}")
            self._active.add(event.aggregate_id)
            self.begun.append(key)
        try:
            if key in self.gates:
                assert self.gates[key].wait(30)
            if self.failing.get(key, 0) > 0:
                self.failing[key] -= 1
                raise LookupError(f"no shelf for {key}")
            with self._lock:
                self.done.append(key)
        finally:
            with self._lock:
                self._active.discard(event.aggregate_id)

    def numbers(self, of: str) -> list[int]:
        return [number for aggregate, number in self.done if aggregate == of]

    def tries(self, of: str) -> list[int]:
        return [number for aggregate, number in self.begun if aggregate == of]


@pytest.fixture
def members() -> Iterator[ExitStack]:
    """Shuts down the event managers after the test."""
    with ExitStack() as stack:
        yield stack


def a_member(
    members: ExitStack,
    space: Space,
    warehouse: Warehouse,
    **changes: object,
) -> RabbitMqEventManager:
    events = an_event_manager(space.exchange, consumer_group=space.group, **changes)
    events.register_subscriber("warehouse", OrderPaid, warehouse.handle)
    return members.enter_context(events)


def publish(events: RabbitMqEventManager, *numbers: int, of: str = "order-1") -> None:
    for number in numbers:
        events.publish_stored(stored(an_order_paid(number, of=of)))


def test_a_retry_blocks_only_its_aggregate(members: ExitStack, space: Space) -> None:
    warehouse = Warehouse(failing={("order-1", 1): 1000})
    events = a_member(members, space, warehouse, max_attempts=50)

    for number in (1, 2, 3):
        publish(events, number, of="order-1")
        publish(events, number, of="order-2")
    eventually(lambda: warehouse.numbers("order-2") == [1, 2, 3], lambda: warehouse.begun)
    eventually(lambda: len(warehouse.tries("order-1")) > 2, lambda: warehouse.begun)
    warehouse.failing.clear()

    eventually(lambda: warehouse.numbers("order-1") == [1, 2, 3], lambda: warehouse.done)
    tries = warehouse.tries("order-1")
    assert tries == [1] * (len(tries) - 2) + [2, 3]
    assert not warehouse.overlaps


def test_a_retrying_aggregate_that_fills_the_prefetch_window_keeps_its_order(
    members: ExitStack, space: Space
) -> None:
    warehouse = Warehouse(failing={("order-1", 1): 2})
    events = a_member(members, space, warehouse, prefetch=2)

    publish(events, *range(1, 6))

    eventually(lambda: warehouse.numbers("order-1") == [1, 2, 3, 4, 5], lambda: warehouse.done)
    assert warehouse.tries("order-1") == [1, 1, 1, 2, 3, 4, 5]


def test_a_dead_letter_records_its_cause_and_origin(
    members: ExitStack, space: Space, caplog: pytest.LogCaptureFixture
) -> None:
    warehouse = Warehouse(failing={("order-1", 1): 99})
    events = a_member(members, space, warehouse)
    message = stored(an_order_paid(1))

    with caplog.at_level(logging.WARNING):
        events.publish_stored(message)
        publish(events, 2)
        eventually(lambda: warehouse.numbers("order-1") == [2], lambda: warehouse.begun)

    (letter,) = space.client.messages(f"{space.group}-dead-letter")
    assert letter.body == message.payload
    assert letter.routing_key == "shop.order.paid"
    assert letter.properties["message_id"] == message.message_id
    assert letter.headers["cloudEvents_id"] == message.message_id
    assert letter.headers["dead_letter_attempts"] == "3"
    assert "no shelf for" in letter.headers["dead_letter_error"]
    assert letter.headers["dead_letter_exchange"] == space.exchange
    assert letter.headers["dead_letter_queue"] == space.group
    died_at = dt.datetime.fromisoformat(letter.headers["dead_letter_at"])
    assert abs(dt.datetime.now(dt.UTC) - died_at) < dt.timedelta(minutes=1)
    assert f"was dead-lettered to {space.group}-dead-letter after 3 attempt(s)" in caplog.text
    assert warehouse.tries("order-1") == [1, 1, 1, 2]


@pytest.mark.parametrize(
    ("properties", "said"),
    [
        (_HEADERS + _table(b"\x02atT" + (1_750_000_000_000).to_bytes(8)), "year"),
        (_MESSAGE_ID + b"\x02\xc3\x28", "utf-8"),
        (_HEADERS + _table(b"\x02atT" + b"\xff" * 8), ""),
    ],
    ids=["a time in milliseconds", "an id that is no text", "a time beyond all time"],
)
@pytest.mark.parametrize("body", [b"{}", b""])
def test_an_unreadable_message_is_dead_lettered_and_the_consumer_continues(
    members: ExitStack, space: Space, properties: bytes, said: str, body: bytes
) -> None:
    warehouse = Warehouse()
    events = a_member(members, space, warehouse)
    publish(events, 1)

    space.client.publish_raw(space.exchange, "shop.order.paid", body, properties)
    publish(events, 2)

    eventually(lambda: warehouse.numbers("order-1") == [1, 2], lambda: warehouse.done)
    queue = f"{space.group}-dead-letter"
    eventually(lambda: space.client.ready(queue) == 1)
    (letter,) = space.client.messages(queue)
    assert letter.body == body
    assert letter.headers["dead_letter_attempts"] == "1"
    assert said in letter.headers["dead_letter_error"]
    assert "field properties" in letter.headers["dead_letter_error"]


def test_frames_received_with_a_response_are_processed_before_the_next_heartbeat(
    members: ExitStack, space: Space
) -> None:
    """Waiting events arrive in the same read as ``basic.consume-ok``."""
    publisher = members.enter_context(an_event_manager(space.exchange))
    a_member(ExitStack(), space, Warehouse()).shutdown()  # makes the queue
    for number in range(8):
        publish(publisher, number)
        warehouse = Warehouse()
        events = an_event_manager(
            space.exchange, consumer_group=space.group, heartbeat=dt.timedelta(minutes=1)
        )
        events.register_subscriber("warehouse", OrderPaid, warehouse.handle)
        with events:
            eventually(lambda of=warehouse: bool(of.done), seconds=10)  # type: ignore[misc]


def test_a_header_name_that_is_not_utf8_does_not_stop_the_consumer(
    members: ExitStack, space: Space
) -> None:
    warehouse = Warehouse()
    events = a_member(members, space, warehouse)

    properties = _HEADERS + _table(b"\x01\xffS\x00\x00\x00\x01x")
    space.client.publish_raw(space.exchange, "shop.order.paid", b"{}", properties)
    publish(events, 1)

    eventually(lambda: warehouse.numbers("order-1") == [1], lambda: warehouse.done)


def test_a_dead_letter_published_to_the_group_exchange_reaches_only_that_group(
    members: ExitStack, space: Space
) -> None:
    everything = space.keep_everything()
    warehouse = Warehouse(failing={("order-1", 1): 3})
    events = a_member(members, space, warehouse)
    publish(events, 1)
    queue = f"{space.group}-dead-letter"
    eventually(lambda: space.client.ready(queue) == 1)

    (letter,) = space.client.messages(queue)
    space.client.publish(space.group, letter.routing_key, letter.body, letter.headers)

    eventually(lambda: warehouse.numbers("order-1") == [1])
    assert space.client.ready(everything) == 1


def test_an_event_blocks_its_aggregate_until_its_dead_letter_is_confirmed(
    members: ExitStack, space: Space, caplog: pytest.LogCaptureFixture
) -> None:
    warehouse = Warehouse(failing={("order-1", 1): 99})
    events = a_member(members, space, warehouse)
    letters = f"{space.group}-dead-letter"
    space.client.delete([], [letters])

    with caplog.at_level(logging.ERROR):
        publish(events, 1, 2)
        eventually(lambda: "could not be dead-lettered" in caplog.text)
    assert warehouse.numbers("order-1") == []
    space.client.exchange(letters, "fanout")
    space.client.bind(letters, letters)

    eventually(lambda: warehouse.numbers("order-1") == [2])
    assert space.client.ready(letters) == 1
    assert warehouse.tries("order-1") == [1, 1, 1, 2]


def test_a_standby_takes_over_in_order_when_the_active_consumer_stops(
    members: ExitStack, space: Space
) -> None:
    first, second = Warehouse(), Warehouse()
    leaving = a_member(members, space, first)
    a_member(members, space, second)
    publisher = members.enter_context(an_event_manager(space.exchange))

    def publish_on() -> None:
        for number in range(120):
            publish(publisher, number, of=f"order-{number % 4}")

    thread = threading.Thread(target=publish_on)
    thread.start()
    eventually(lambda: len(first.done) > 20)
    assert not second.begun
    leaving.shutdown()
    thread.join()

    eventually(lambda: len(first.done) + len(second.done) >= 120, lambda: second.done)
    for order in range(4):
        of = f"order-{order}"
        assert first.numbers(of) + second.numbers(of) == list(range(order, 120, 4))


def test_shutdown_finishes_the_running_handler_before_a_standby_takes_over(
    members: ExitStack, space: Space
) -> None:
    """An aggregate is never handled in two processes at once."""
    gate = threading.Event()
    first = Warehouse(gates={("order-1", 1): gate})
    leaving = a_member(members, space, first)
    second = Warehouse()
    a_member(members, space, second)
    publish(leaving, 1, 2, 3)
    eventually(lambda: first.begun == [("order-1", 1)])

    shutting_down = threading.Thread(target=leaving.shutdown)
    shutting_down.start()
    eventually(lambda: _is_closed(leaving))
    assert not second.begun
    gate.set()
    shutting_down.join(10)

    eventually(lambda: second.numbers("order-1") == [2, 3], lambda: second.done)
    assert first.done == [("order-1", 1)]
    assert second.begun == [("order-1", 2), ("order-1", 3)]


def _is_closed(events: RabbitMqEventManager) -> bool:
    assert events._source is not None
    return not events._source._lanes.is_open


def test_a_hung_handler_does_not_block_shutdown(
    members: ExitStack, space: Space, caplog: pytest.LogCaptureFixture
) -> None:
    gate = threading.Event()
    first = Warehouse(gates={("order-1", 1): gate})
    leaving = a_member(members, space, first, shutdown_timeout=dt.timedelta(milliseconds=300))
    publish(leaving, 1, 2)
    eventually(lambda: len(first.begun) == 1)

    with caplog.at_level(logging.ERROR):
        leaving.shutdown()

    assert not first.done
    assert "a handler is still running" in caplog.text
    second = Warehouse()
    a_member(members, space, second)
    eventually(lambda: second.numbers("order-1") == [1, 2], lambda: second.done)
    gate.set()


def test_several_queues_are_shared_among_members_and_keep_each_aggregate_in_order(
    members: ExitStack, space: Space
) -> None:
    warehouses = [Warehouse(), Warehouse()]
    events = [a_member(members, space, warehouse, queues=4) for warehouse in warehouses]
    aggregates = [f"order-{number}" for number in range(40)]

    for number in range(5):
        for of in aggregates:
            publish(events[0], number, of=of)

    eventually(lambda: sum(len(warehouse.done) for warehouse in warehouses) == 200)
    for of in aggregates:
        assert sorted(warehouse.numbers(of) for warehouse in warehouses) == [[], [0, 1, 2, 3, 4]]
    assert all(space.client.has_queue(f"{space.group}-{number}") for number in range(1, 5))


def test_messages_are_redelivered_in_order_after_a_lost_connection(
    members: ExitStack, space: Space
) -> None:
    server = urlsplit(servers.rabbitmq_url())
    gate = threading.Event()
    warehouse = Warehouse(gates={("order-1", 1): gate})
    with TcpGate((server.hostname or "", server.port or 0)) as way:
        url = f"amqp://guest:guest@127.0.0.1:{way.port}/"
        a_member(members, space, warehouse, url=url)
        publisher = members.enter_context(an_event_manager(space.exchange))
        publish(publisher, 1, 2, 3)
        eventually(lambda: warehouse.begun == [("order-1", 1)])

        way.cut()
        publish(publisher, 4)
        gate.set()

        eventually(lambda: warehouse.numbers("order-1")[-1:] == [4], lambda: warehouse.done)
        members.close()
    assert list(dict.fromkeys(warehouse.numbers("order-1"))) == [1, 2, 3, 4]
    assert not warehouse.overlaps


def test_a_deleted_queue_is_declared_again(
    members: ExitStack, space: Space, caplog: pytest.LogCaptureFixture
) -> None:
    warehouse = Warehouse()
    events = a_member(members, space, warehouse)
    with caplog.at_level(logging.WARNING):
        space.client.delete([space.group], [])
        eventually(lambda: "cancelled the consumer" in caplog.text)

    eventually(lambda: space.client.has_queue(space.group))

    def is_taken() -> bool:
        answer = events.publish_many([a_stored_event(payload=_payload(7))])[0]
        return not isinstance(answer, Exception)

    eventually(is_taken)
    eventually(lambda: warehouse.numbers("order-1") == [7])


def test_a_new_consumer_restores_a_deleted_exchange_and_its_bindings(
    members: ExitStack, space: Space
) -> None:
    warehouse = Warehouse()
    publisher = members.enter_context(an_event_manager(space.exchange))
    a_member(ExitStack(), space, Warehouse()).shutdown()
    space.client.delete([], [space.exchange])
    a_member(members, space, warehouse)

    publish(publisher, 1)

    eventually(lambda: warehouse.numbers("order-1") == [1])


def _payload(number: int) -> bytes:
    return stored(an_order_paid(number)).payload


def test_a_delayed_copy_waits_in_the_delay_queue(members: ExitStack, space: Space) -> None:
    moments: list[tuple[str, float]] = []
    delay = dt.timedelta(milliseconds=300)
    events = an_event_manager(space.exchange, consumer_group=space.group, delay=delay)
    events.register_subscriber("now", OrderPaid, lambda _: moments.append(("now", time.time())))
    events.register_subscriber(
        "later",
        OrderPaid,
        lambda _: moments.append(("later", time.time())),
        delivery=Delivery.DELAYED,
    )
    members.enter_context(events)

    publish(events, 1)

    eventually(lambda: len(moments) == 2, lambda: moments)
    assert [code for code, _ in moments] == ["now", "later"]
    assert moments[1][1] - moments[0][1] >= 0.2
    assert space.client.has_queue(f"{space.group}-delay-300")


def test_event_aliases_are_bound(members: ExitStack, space: Space) -> None:
    warehouse = Warehouse()
    events = a_member(members, space, warehouse)

    events.publish_stored(attrs.evolve(stored(an_order_paid(1)), event_type="shop.order.settled"))

    eventually(lambda: warehouse.numbers("order-1") == [1])


def test_unsubscribed_events_do_not_block_the_consumer(members: ExitStack, space: Space) -> None:
    space.keep_everything()
    warehouse = Warehouse()
    events = a_member(members, space, warehouse)

    events.publish(OrderPlaced(aggregate_id="order-1"))
    publish(events, 1)

    eventually(lambda: warehouse.numbers("order-1") == [1])
    assert space.client.ready(space.everything) == 2


def test_a_delayed_copy_that_cannot_be_sent_uses_no_attempt(
    members: ExitStack, space: Space, caplog: pytest.LogCaptureFixture
) -> None:
    warehouse = Warehouse()
    delay, name = dt.timedelta(milliseconds=300), f"{space.group}-delay-300"
    events = an_event_manager(
        space.exchange, consumer_group=space.group, delay=delay, max_attempts=1
    )
    events.register_subscriber("later", OrderPaid, warehouse.handle, delivery=Delivery.DELAYED)
    members.enter_context(events)
    space.client.delete([], [name])

    publish(events, 1)
    eventually(lambda: "could not send its delayed copy" in caplog.text)
    space.client.exchange(name, "fanout")
    space.client.bind(name, name)

    eventually(lambda: warehouse.numbers("order-1") == [1])
    assert space.client.ready(f"{space.group}-dead-letter") == 0


def test_a_message_without_an_aggregate_waits_for_the_running_handlers(
    members: ExitStack, space: Space
) -> None:
    gate = threading.Event()
    warehouse = Warehouse(gates={("order-1", 1): gate})
    events = a_member(members, space, warehouse)
    publish(events, 1)
    eventually(lambda: bool(warehouse.begun))

    message = outgoing(stored(an_order_paid(2)), space.exchange)
    headers = {name: text for name, text in message.headers.items() if "subject" not in name}
    space.client.publish(space.exchange, message.routing_key, message.body, headers)
    eventually(lambda: events._source is not None and events._source._lanes.size("") == 1)
    gate.set()

    eventually(lambda: warehouse.numbers("order-1") == [1, 2], lambda: warehouse.begun)
    assert not warehouse.overlaps


def test_durability_follows_the_queue_type(space: Space) -> None:
    for name in ("quorum", "classic"):
        events = an_event_manager(space.exchange, durability=name)
        assert events.durability.name == name
    assert an_event_manager(space.exchange).durability.survives_power_loss
    assert RabbitMqConfig(url="amqp://rabbit").durability == "quorum"
