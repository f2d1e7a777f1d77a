"""The NATS example at the limits of its server, and with a server that was set up differently."""

import bisect

import pytest
from nats.js.api import ConsumerConfig, StreamConfig

from pragmatic_ddd.application.consumer import WireMessage
from pragmatic_ddd.errors import EventSerializationError, EventUnconfirmedError
from pragmatic_ddd_sqlalchemy import create_sqlite_engine
from tests.examples.nats_adapter.service import Counted, applied_numbers, count, publish
from tests.examples.nats_adapter.test_application import plain_client, ready_app
from tests.support.waiting import eventually
from tests.support.warning_codes import warning_codes

pytestmark = pytest.mark.service("nats")


@pytest.fixture
def engine(tmp_path):
    engine = create_sqlite_engine(tmp_path / "tally.db")
    yield engine
    engine.dispose()


def test_the_largest_headers_that_a_commit_accepts_are_sent(engine, server):
    headers = {}
    app = ready_app(engine, server, headers=lambda: headers)

    def is_rejected(header_count):
        headers.clear()
        headers.update({f"context-{number}": "订" * 100 for number in range(header_count)})
        try:
            app.outbox.encoding.encode(Counted(aggregate_id="1", number=1), aggregate_type="a")
        except EventSerializationError:
            return True
        return False

    too_many = bisect.bisect_left(range(1000), 1, key=is_rejected)
    with app:
        assert is_rejected(too_many)
        with pytest.raises(EventSerializationError, match="largest_header_bytes is 58000"):
            count(app, 1)

        assert not is_rejected(too_many - 1)
        count(app, 1)
        eventually(lambda: applied_numbers(engine) == {1: [1]})


def test_a_stream_that_does_not_respond_is_an_outage(engine, server):
    app = ready_app(engine, server, routers=[], events=[Counted])
    with plain_client(server) as (client, connection):
        connection.call(client.jetstream.update_stream, StreamConfig("tally", subjects=["other"]))

    with app, pytest.raises(EventUnconfirmedError, match="no response from stream"):
        publish(app, 1, 1)


def test_an_existing_consumer_is_limited_to_one_unacknowledged_message(server):
    unordered = ConsumerConfig(durable_name="tally-0", filter_subject="tally.0", ack_wait=60)
    with plain_client(server) as (client, connection):
        connection.call(client.create_topic, "tally")
        connection.call(client.jetstream.add_consumer, "tally", unordered)

        connection.call(client.subscribe, "tally", 0, "tally")

        config = connection.call(client.jetstream.consumer_info, "tally", "tally-0").config
    assert (config.max_ack_pending, config.ack_wait) == (1, 60)


def test_an_id_that_is_not_utf_8_becomes_a_dead_letter(engine, server):
    app = ready_app(engine, server)
    headers = {"ce-specversion": "1.0", "ce-type": Counted.event_type, "ce-subject": "1"}

    with app, plain_client(server) as (client, connection):
        for number, event_id in enumerate(["%FF", "%EF%BF%BD"], 1):
            body = b'{"aggregate_id": "1", "number": %d}' % number
            message = WireMessage({**headers, "ce-source": "/other", "ce-id": event_id}, body)
            connection.call(client.send, "tally", 0, message)
        eventually(lambda: applied_numbers(engine))

        position = ("tally-dead-letter", 0, "operator")
        connection.call(client.subscribe, *position)
        (letter,) = connection.call(client.receive, *position)

    assert applied_numbers(engine) == {1: [2]}
    assert letter.headers["ce-id"] == "%FF"
    assert "UTF-8" in letter.headers["dead_letter_error"]


@pytest.mark.parametrize(
    "message",
    [WireMessage({}, b"x" * (1024 * 1024 - 50)), WireMessage({"note": "x" * 65_400}, b"text")],
    ids=["body", "headers"],
)
def test_a_large_message_that_is_not_an_event_does_not_block_the_next(
    engine, server, message, caplog
):
    app = ready_app(engine, server)
    headers = {"ce-specversion": "1.0", "ce-type": Counted.event_type, "ce-id": "1"}
    event = WireMessage(headers, b'{"aggregate_id": "1", "number": 1}')

    with app, plain_client(server) as (client, connection):
        connection.call(client.send, "tally", 0, message)
        connection.call(client.send, "tally", 0, event)
        eventually(lambda: applied_numbers(engine) == {1: [1]}, seconds=20)

        position = ("tally-dead-letter", 0, "operator")
        connection.call(client.subscribe, *position)
        (letter,) = connection.call(client.receive, *position)

    assert letter.body == b""
    assert "message%201%20of%20tally/0" in letter.headers["dead_letter_error"]
    assert "dead-letter-too-large" in warning_codes(caplog)
