"""Publishing to a real broker: confirms, returns and rejections."""

import datetime as dt
import functools
import select
import threading
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import urlsplit

import attrs
import pytest

from pragmatic_ddd.errors import (
    BrokerUnavailableError,
    EventPublishError,
    EventRejectedError,
    PartitionUnavailableError,
)
from pragmatic_ddd.ports import OutboxMessage, Receipt
from pragmatic_ddd_rabbitmq import RabbitMqEventManager, TopologyMode, confirms
from pragmatic_ddd_rabbitmq.confirms import Call, PublishingLink, SharedLink
from pragmatic_ddd_rabbitmq.transport import FrameTransport
from tests.adapters.rabbitmq.space import Space
from tests.support import servers
from tests.support.shops.rabbitmq import (
    a_stored_event,
    an_event_manager,
    an_order_paid,
    stored,
    unique,
)
from tests.support.tcp_gate import TcpGate
from tests.support.waiting import eventually

pytestmark = pytest.mark.service("rabbitmq")


def many(count: int) -> list[OutboxMessage]:
    return [a_stored_event(aggregate_id=f"order-{number}") for number in range(count)]


def kinds(answers: Sequence[Receipt | Exception]) -> list[type]:
    return [type(answer) for answer in answers]


def ids_in(space: Space, queue: str) -> list[str]:
    return [found.properties["message_id"] for found in space.client.messages(queue)]


def is_published(events: RabbitMqEventManager, message: OutboxMessage) -> bool:
    return kinds(events.publish_many([message])) == [Receipt]


def link_of(events: RabbitMqEventManager) -> PublishingLink:
    assert events._publisher is not None
    link = events._publisher._shared._link
    assert link is not None
    return link


def transport_of(events: RabbitMqEventManager) -> FrameTransport:
    return link_of(events).link.transport


@pytest.fixture
def gate() -> Iterator[TcpGate]:
    server = urlsplit(servers.rabbitmq_url())
    with TcpGate((server.hostname or "", server.port or 0)) as gate:
        yield gate


def through(gate: TcpGate) -> str:
    return f"amqp://guest:guest@127.0.0.1:{gate.port}/"


def test_a_message_is_persistent_and_has_its_properties(
    events: RabbitMqEventManager, space: Space
) -> None:
    message = stored(an_order_paid(5))

    receipt = events.publish_stored(message)

    (found,) = space.client.messages(space.everything)
    assert found.body == message.payload
    assert found.routing_key == "shop.order.paid"
    assert found.properties["delivery_mode"] == 2
    assert found.properties["content_type"] == "application/json"
    assert found.properties["message_id"] == message.message_id
    assert found.properties["type"] == "shop.order.paid"
    assert abs(found.properties["timestamp"] - time.time()) < 60
    assert found.headers["cloudEvents_id"] == message.message_id
    assert receipt.text.startswith("delivery tag 1 on pragmatic-ddd ")
    assert f"to exchange {space.exchange} with routing key shop.order.paid" in receipt.text


def test_a_body_of_many_frames_arrives_whole(events: RabbitMqEventManager, space: Space) -> None:
    payload = b'{"note": "' + bytes(range(48, 58)) * 100_000 + b'"}'

    events.publish_stored(a_stored_event(payload=payload))

    (found,) = space.client.messages(space.everything)
    assert found.body == payload


def test_an_unroutable_event_with_an_expected_subscriber_fails(space: Space) -> None:
    message = a_stored_event()
    with an_event_manager(space.exchange) as events:
        events.expect_subscribers([message.event_type])
        with pytest.raises(EventPublishError, match=r"NO_ROUTE.*no queue is bound") as caught:
            events.publish_stored(message)
        assert type(caught.value) is PartitionUnavailableError
        assert caught.value.retryable

        space.keep_everything()
        assert events.publish_stored(message).text


def test_only_the_unroutable_events_of_a_batch_fail(space: Space) -> None:
    space.client.exchange(space.exchange)
    queue = space.queue(f"{space.exchange}-paid", "shop.order.paid")
    messages = many(40)
    for number in range(0, 40, 3):
        messages[number] = attrs.evolve(messages[number], event_type="shop.order.lost")

    with an_event_manager(space.exchange) as events:
        events.expect_subscribers(["shop.order.lost"])
        answers = events.publish_many(messages)

    for number, answer in enumerate(answers):
        assert type(answer) is (PartitionUnavailableError if number % 3 == 0 else Receipt)
    assert ids_in(space, queue) == [
        message.message_id for number, message in enumerate(messages) if number % 3
    ]


def test_a_batch_is_sent_in_order_and_each_is_confirmed(
    events: RabbitMqEventManager, space: Space
) -> None:
    messages = many(500)

    answers = events.publish_many(messages)

    assert kinds(answers) == [Receipt] * 500
    assert len(set(answers)) == 500
    assert ids_in(space, space.everything) == [message.message_id for message in messages]


@pytest.mark.parametrize("topology", list(TopologyMode))
def test_an_unknown_exchange_is_declared_or_fails(topology: TopologyMode, space: Space) -> None:
    message = a_stored_event()
    with an_event_manager(space.exchange, topology=topology) as events:
        events.expect_subscribers([message.event_type])
        with pytest.raises(EventPublishError) as caught:
            events.publish_stored(message)

    is_declared = topology is TopologyMode.DECLARE
    assert type(caught.value) is (PartitionUnavailableError if is_declared else EventPublishError)
    expected = "no queue is bound" if is_declared else "no exchange"
    assert expected in str(caught.value)


def test_a_missing_exchange_fails_only_its_own_events_in_a_batch(
    space: Space,
) -> None:
    space.keep_everything()
    missing = unique("missing")
    messages = many(60)
    for number in (5, 6, 30):
        messages[number] = attrs.evolve(messages[number], event_type="shop.order.placed")
    events = an_event_manager(space.exchange, topology=TopologyMode.TRUST)
    events.topics = _TwoExchanges({"shop.order.placed": missing}, space.exchange)

    with events:
        answers = events.publish_many(messages)

        for number, answer in enumerate(answers):
            if number in (5, 6, 30):
                assert type(answer) is EventPublishError
                assert "no exchange" in str(answer)
            else:
                assert isinstance(answer, Receipt)
        assert events.publish_stored(a_stored_event()).text
    found = ids_in(space, space.everything)
    assert len(found) >= 58  # those before the first culprit may be there twice
    expected = {message.message_id for number, message in enumerate(messages)} - {
        messages[number].message_id for number in (5, 6, 30)
    }
    assert set(found) >= expected


def test_an_exchange_of_another_type_is_not_blamed_on_the_events(space: Space) -> None:
    space.keep_everything()
    other = space.also_exchange(unique("fanout"))
    space.client.exchange(other, "fanout")
    messages = many(20)
    for number in (3, 4):
        messages[number] = attrs.evolve(messages[number], event_type="shop.order.placed")
    events = an_event_manager(space.exchange)
    events.topics = _TwoExchanges({"shop.order.placed": other}, space.exchange)

    with events:
        answers = events.publish_many(messages)
        with pytest.raises(EventPublishError, match="inequivalent") as caught:
            events.publish_stored(messages[3])

    assert type(caught.value) is EventPublishError
    expected = [EventPublishError if number in (3, 4) else Receipt for number in range(20)]
    assert kinds(answers) == expected


@attrs.frozen
class _TwoExchanges:
    special: dict[str, str]
    default: str

    def resolve(self, event_type: str, *, subscriber: str | None = None) -> str:
        return self.special.get(event_type, self.default)


def test_an_oversized_body_is_rejected_before_it_is_sent(space: Space) -> None:
    space.keep_everything()
    messages = many(5)
    messages[2] = attrs.evolve(messages[2], payload=b'{"note": "' + b"x" * 1000 + b'"}')

    with an_event_manager(space.exchange, largest_body_bytes=500) as events:
        answers = events.publish_many(messages)

    assert kinds(answers) == [Receipt, Receipt, EventRejectedError, Receipt, Receipt]
    assert "at most 500" in str(answers[2])


def test_oversized_headers_are_rejected_before_they_are_sent(
    events: RabbitMqEventManager,
) -> None:
    messages = many(3)
    messages[1] = attrs.evolve(messages[1], headers={"note": "x" * 200_000})

    answers = events.publish_many(messages)

    assert kinds(answers) == [Receipt, EventRejectedError, Receipt]
    assert "fit into a frame" in str(answers[1])


def test_an_invalid_exchange_name_fails_only_its_own_events(space: Space) -> None:
    space.keep_everything()
    messages = many(3)
    messages[0] = attrs.evolve(messages[0], event_type="shop.order.placed")
    events = an_event_manager(space.exchange)
    events.topics = _TwoExchanges({"shop.order.placed": "amq.topic"}, space.exchange)

    with events:
        answers = events.publish_many(messages)

    assert kinds(answers) == [EventPublishError, Receipt, Receipt]


def test_a_missing_write_permission_is_a_retryable_error(space: Space) -> None:
    space.keep_everything()
    url = servers.rabbitmq_url().replace("guest:guest", "restricted:restricted")
    for topology in (TopologyMode.DECLARE, TopologyMode.TRUST):
        with an_event_manager(space.exchange, url=url, topology=topology) as events:
            answers = events.publish_many(many(30))

            assert set(kinds(answers)) == {EventPublishError}
            assert "ACCESS_REFUSED" in str(answers[0])
            assert space.exchange in str(answers[0])
            with pytest.raises(EventPublishError, match="ACCESS_REFUSED") as caught:
                events.publish_stored(a_stored_event())
            assert type(caught.value) is EventPublishError
            assert caught.value.retryable


@pytest.mark.parametrize(
    ("login", "said"), [("guest:wrong", "ACCESS_REFUSED"), ("nobody:x", "ACCESS_REFUSED")]
)
def test_a_rejected_login_is_reported_as_an_outage(login: str, said: str, space: Space) -> None:
    url = servers.rabbitmq_url().replace("guest:guest", login)
    with (
        an_event_manager(space.exchange, url=url) as events,
        pytest.raises(BrokerUnavailableError, match=said) as caught,
    ):
        events.publish_stored(a_stored_event())
    assert login.split(":")[1] not in str(caught.value).replace("ACCESS", "")


def test_a_missing_virtual_host_is_reported(space: Space) -> None:
    with (
        an_event_manager(space.exchange, url=f"{servers.rabbitmq_url()}nowhere") as events,
        pytest.raises(BrokerUnavailableError, match="nowhere"),
    ):
        events.publish_stored(a_stored_event())


def test_a_full_queue_nacks_the_events_that_do_not_fit(space: Space) -> None:
    space.client.exchange(space.exchange)
    space.queue(f"{space.exchange}-full", "#", max_length=2, overflow="reject-publish")

    with an_event_manager(space.exchange) as events:
        answers = [*events.publish_many(many(2)), *events.publish_many(many(2))]

    assert kinds(answers)[:2] == [Receipt, Receipt]
    assert "basic.nack" in str(answers[3])


def test_many_threads_share_one_connection(space: Space) -> None:
    space.keep_everything()
    with an_event_manager(space.exchange) as events:

        def publish(of: int) -> list[Receipt]:
            return [
                events.publish_stored(a_stored_event(aggregate_id=f"order-{of}")) for _ in range(60)
            ]

        with ThreadPoolExecutor(8) as threads:
            receipts = [receipt for found in threads.map(publish, range(8)) for receipt in found]

    assert len(set(receipts)) == 480
    assert len({receipt.text.split(" on ")[1] for receipt in receipts}) == 1
    assert space.client.ready(space.everything) == 480


def test_an_event_that_closes_the_channel_does_not_fail_other_threads(
    space: Space,
) -> None:
    space.keep_everything()
    events = an_event_manager(space.exchange, topology=TopologyMode.TRUST)
    events.topics = _TwoExchanges({"shop.order.placed": unique("missing")}, space.exchange)
    stop = threading.Event()

    def trouble() -> int:
        count = 0
        while not stop.is_set():
            with pytest.raises(EventPublishError, match="no exchange"):
                events.publish_stored(a_stored_event(event_type="shop.order.placed"))
            count += 1
        return count

    def publish(of: int) -> list[Receipt | Exception]:
        return [
            answer
            for _ in range(15)
            for answer in events.publish_many(
                [a_stored_event(aggregate_id=f"order-{of}-{number}") for number in range(10)]
            )
        ]

    with events, ThreadPoolExecutor(4) as threads:
        troubled = threads.submit(trouble)
        answers = [answer for found in threads.map(publish, range(3)) for answer in found]
        stop.set()
        assert troubled.result(10) > 0
    assert kinds(answers) == [Receipt] * 450


@pytest.mark.parametrize("count", [1, 3])
@pytest.mark.parametrize("topology", [TopologyMode.TRUST, TopologyMode.DECLARE])
def test_an_unsent_event_is_not_blamed_for_a_closed_channel(
    space: Space, monkeypatch: pytest.MonkeyPatch, topology: TopologyMode, count: int
) -> None:
    space.keep_everything()
    other = space.also_exchange(unique("other"))  # missing, or of another kind
    events = an_event_manager(space.exchange, topology=topology)
    events.topics = _TwoExchanges({"shop.order.placed": other}, space.exchange)
    if topology is TopologyMode.DECLARE:
        space.client.exchange(other, "fanout")
    usable = SharedLink.usable

    def closed_over_another_event(shared: SharedLink, deadline: float) -> PublishingLink:
        monkeypatch.undo()
        link = usable(shared, deadline)
        with ThreadPoolExecutor(1) as thread:
            culprit = a_stored_event(event_type="shop.order.placed")
            assert not thread.submit(is_published, events, culprit).result(10)
        assert not link.is_usable
        return link

    monkeypatch.setattr(SharedLink, "usable", closed_over_another_event)
    messages = many(count)
    with events:
        answers = events.publish_many(messages)

    assert kinds(answers) == [Receipt] * count
    assert ids_in(space, space.everything) == [message.message_id for message in messages]


def test_a_lost_connection_is_noticed_before_the_next_event_is_sent(
    space: Space, gate: TcpGate
) -> None:
    """After idling the first send succeeds."""
    space.keep_everything()
    with an_event_manager(space.exchange, url=through(gate)) as events:
        first = events.publish_stored(a_stored_event())
        transport = transport_of(events)
        gate.cut()
        assert transport._socket is not None
        assert select.select([transport._socket], [], [], 10)[0]  # its end has come here
        second = events.publish_stored(a_stored_event())

    assert first.text.split(" on ")[1] != second.text.split(" on ")[1]
    assert space.client.ready(space.everything) == 2


def test_heartbeats_keep_an_idle_connection(space: Space) -> None:
    space.keep_everything()
    with an_event_manager(space.exchange, heartbeat=dt.timedelta(seconds=1)) as events:
        first = events.publish_stored(a_stored_event())
        transport = transport_of(events)
        begun = time.monotonic()
        eventually(lambda: transport.last_received > begun + 3)  # two heartbeats are not enough
        second = events.publish_stored(a_stored_event())

    assert first.text.split(" on ")[1].split(",")[0] == second.text.split(" on ")[1].split(",")[0]


def test_a_silent_connection_is_closed_after_two_heartbeats(space: Space, gate: TcpGate) -> None:
    space.keep_everything()
    with an_event_manager(
        space.exchange,
        url=through(gate),
        heartbeat=dt.timedelta(seconds=1),
        confirm_timeout=dt.timedelta(milliseconds=300),
        connect_timeout=dt.timedelta(milliseconds=500),
    ) as events:
        events.publish_stored(a_stored_event())
        with gate.silent():
            reasons: list[str] = []

            def is_given_up() -> bool:
                with pytest.raises(EventPublishError) as caught:
                    events.publish_stored(a_stored_event())
                assert caught.value.retryable
                reasons.append(str(caught.value))
                return "did not respond" in reasons[-1]

            eventually(is_given_up, lambda: reasons)
    assert "no confirmation within 0.3 s" in reasons[0]
    assert "has been silent" in reasons[1]


def test_a_retry_after_a_confirm_timeout_sends_no_duplicate(space: Space, gate: TcpGate) -> None:
    """The next try waits for the first one's answer, or takes it, if it has come meanwhile."""
    space.keep_everything()
    messages = many(20)
    with an_event_manager(
        space.exchange, url=through(gate), confirm_timeout=dt.timedelta(milliseconds=300)
    ) as events:
        events.publish_stored(a_stored_event())
        with gate.silent():
            answers = events.publish_many(messages)
            assert not any(isinstance(answer, Receipt) for answer in answers)
        eventually(lambda: set(kinds(events.publish_many(messages))) == {Receipt})

    found = ids_in(space, space.everything)[1:]
    assert found == [message.message_id for message in messages]


def test_retrying_an_unconfirmed_event_keeps_the_order(space: Space, gate: TcpGate) -> None:
    space.keep_everything()
    first, second = a_stored_event(), a_stored_event()
    with an_event_manager(
        space.exchange, url=through(gate), confirm_timeout=dt.timedelta(milliseconds=300)
    ) as events:
        events.publish_stored(a_stored_event())
        with gate.silent():
            for _ in range(5):
                with pytest.raises(EventPublishError):
                    events.publish_stored(first)
        for message in (first, second):
            eventually(functools.partial(is_published, events, message))

    assert ids_in(space, space.everything)[1:] == [first.message_id, second.message_id]


def test_waiting_for_a_missing_response_times_out(
    space: Space, gate: TcpGate, monkeypatch: pytest.MonkeyPatch
) -> None:
    """On a new connection it is sent again, and nothing overtakes it."""
    monkeypatch.setattr(confirms, "_LOST_AFTER_SECONDS", 1.0)
    space.keep_everything()
    first, second = a_stored_event(), a_stored_event()
    with an_event_manager(
        space.exchange,
        url=through(gate),
        connect_timeout=dt.timedelta(milliseconds=500),
        confirm_timeout=dt.timedelta(milliseconds=300),
    ) as events:
        events.publish_stored(a_stored_event())
        with gate.silent():
            eventually(
                lambda: "did not respond" in str(events.publish_many([first])[0]),  # a new one
                seconds=10,
            )
        for message in (first, second):
            eventually(functools.partial(is_published, events, message))

    found = ids_in(space, space.everything)[1:]
    assert list(dict.fromkeys(found)) == [first.message_id, second.message_id]


def test_a_lost_confirmation_causes_a_duplicate_but_keeps_the_order(
    space: Space, gate: TcpGate
) -> None:
    space.keep_everything()
    first, second = a_stored_event(), a_stored_event()
    with an_event_manager(space.exchange, url=through(gate)) as events:
        events.publish_stored(a_stored_event())
        with gate.answering(at_most_bytes=0), pytest.raises(BrokerUnavailableError) as caught:
            events.publish_stored(first)
        for message in (first, second):
            events.publish_stored(message)

    assert "may have been delivered" in str(caught.value)
    expected = [message.message_id for message in (first, first, second)]
    assert ids_in(space, space.everything)[1:] == expected


def test_a_deleted_exchange_is_declared_again_and_its_events_wait_for_a_queue(
    space: Space,
) -> None:
    queue = space.keep_everything()
    message = a_stored_event()
    with an_event_manager(space.exchange) as events:
        events.publish_stored(a_stored_event())
        space.client.delete([], [space.exchange])
        events.expect_subscribers([message.event_type])

        errors = {"no exchange": EventPublishError, "no queue is bound": PartitionUnavailableError}
        for said, kind in errors.items():
            with pytest.raises(EventPublishError, match=said) as caught:
                events.publish_stored(message)
            assert type(caught.value) is kind
        space.client.bind(queue, space.exchange, "#")
        events.publish_stored(message)

    assert ids_in(space, queue)[1:] == [message.message_id]


def test_ctrl_c_before_connecting_does_not_block_later_connections(
    space: Space, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupted(_: SharedLink) -> None:
        raise KeyboardInterrupt

    space.keep_everything()
    with an_event_manager(space.exchange) as events:
        with monkeypatch.context() as patched:
            patched.setattr(SharedLink, "_connected", interrupted)
            with pytest.raises(KeyboardInterrupt):
                events.publish_stored(a_stored_event())

        assert events.publish_stored(a_stored_event()).text


def test_ctrl_c_during_a_read_does_not_block_later_reads(
    space: Space,
) -> None:
    space.keep_everything()
    with an_event_manager(space.exchange) as events:
        events.publish_stored(a_stored_event())
        link_of(events).reader = Call()

        assert events.publish_stored(a_stored_event()).text


def test_the_first_reachable_address_is_used(space: Space) -> None:
    space.keep_everything()
    url = f"amqp://guest:guest@127.0.0.1:1/,{servers.rabbitmq_url()}"
    with an_event_manager(space.exchange, url=url) as events:
        assert events.publish_stored(a_stored_event()).text


def test_the_error_names_the_unreachable_address(space: Space) -> None:
    with (
        an_event_manager(space.exchange, url="amqp://u:topsecret@127.0.0.1:1/") as events,
        pytest.raises(BrokerUnavailableError, match=r"amqp://127\.0\.0\.1:1") as caught,
    ):
        events.publish_stored(a_stored_event())
    assert "topsecret" not in str(caught.value)


def test_shutdown_waits_for_sends_in_flight(space: Space) -> None:
    space.keep_everything()
    events = an_event_manager(space.exchange)
    events.start()
    answers: list[Receipt | Exception] = []

    def publish() -> None:
        for _ in range(200):
            found = events.publish_many(many(50))
            answers.extend(found)
            if not all(isinstance(answer, Receipt) for answer in found):
                return

    thread = threading.Thread(target=publish)
    thread.start()
    eventually(lambda: bool(answers))
    events.shutdown()
    thread.join(20)

    confirmed = sum(isinstance(answer, Receipt) for answer in answers)
    assert space.client.ready(space.everything) == confirmed
    refused = [answer for answer in answers if not isinstance(answer, Receipt)]
    assert {type(answer) for answer in refused} <= {BrokerUnavailableError}
    assert all("shut down" in str(answer) for answer in refused)
