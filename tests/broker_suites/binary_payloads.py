"""Tests of payloads that are not JSON, which each broker adapter inherits."""

import datetime as dt
import secrets

import pytest
import sqlalchemy as sa

from pragmatic_ddd import DomainEvent
from pragmatic_ddd_app import Application
from tests.support.brokers.catalogue import broker
from tests.support.raw_bytes import EVERY_BYTE, RawSerializer, Scanned
from tests.support.waiting import wait_for

PATIENCE_SECONDS = 100


class Decoded(DomainEvent, name="raw.decoded"):
    data: bytes


def record(app, events):
    with app.engine.begin() as connection:
        for event in events:
            app.outbox.recorder(connection).record("scan", event.aggregate_id, event)


class BinaryPayloadTests:
    """``over`` is a name from ``tests/support/brokers``."""

    over: str
    settings = {}  # noqa: RUF012

    @pytest.fixture
    def topic(self):
        return f"binary-{secrets.token_hex(6)}"

    @pytest.fixture
    def application(self, tmp_path, topic):
        def create(name, **options):
            over, metadata = broker(self.over), sa.MetaData()
            app = Application.service(
                name,
                sa.create_engine(f"sqlite:///{tmp_path}/{name}.db", poolclass=sa.NullPool),
                metadata=metadata,
                broker=over.url,
                topic=topic,
                group=f"{topic}-{name}",
                settings={**over.settings, "redis.partitions": 1, **self.settings},
                **options,
            )
            metadata.create_all(app.engine)
            return app

        return create

    def create_topics(self, app):
        if self.over not in ("rabbitmq", "redis"):
            app.create_topics()

    def test_any_bytes_reach_a_subscriber_with_the_id_and_time(self, application, topic):
        writer = application("shop", events=[Scanned], serializer=RawSerializer())
        reader = application("desk", events=[Scanned], serializer=RawSerializer())
        own = []
        received = []
        writer.subscriber("archive", event_type=Scanned)(own.append)
        reader.subscriber("desk", event_type=Scanned, topic=topic)(received.append)

        bodies = [EVERY_BYTE, b"", b"text", b'{"$base64":"AA=="}', EVERY_BYTE * 400]
        events = [Scanned(aggregate_id="a", data=body) for body in bodies]
        self.create_topics(reader)

        with reader, writer:
            record(writer, events)
            wait_for(lambda: len(own) == len(received) == len(events), PATIENCE_SECONDS, "events")

        for handled in (own, received):
            assert [(event.event_id, event.occurred_at, event.data) for event in handled] == [
                (event.event_id, event.occurred_at, event.data) for event in events
            ]

    @pytest.mark.slow
    def test_a_decoder_gets_the_bare_bytes_also_after_a_redrive(self, application, topic):
        messages, handled, errors = [], [], [ValueError("not yet")]

        def decode(message):
            messages.append(message)
            if errors:
                raise errors[0]
            return Decoded(aggregate_id=message.attributes["subject"], data=message.body)

        writer = application(
            "shop", events=[Scanned], serializer=RawSerializer(), roles="write,relay"
        )
        reader = application("desk", events=[Decoded], formats={topic: decode})
        reader.subscriber("desk", event_type=Decoded)(lambda event: handled.append(event.data))
        event = Scanned(aggregate_id="a", data=EVERY_BYTE)
        self.create_topics(writer)
        self.create_topics(reader)

        with reader, writer:
            record(writer, [event])
            wait_for(reader.dead_letters.search, PATIENCE_SECONDS, "the dead letter")
            (letter,) = reader.dead_letters.search()
            errors.clear()
            assert reader.dead_letters.redrive([letter.id]) == 1
            wait_for(lambda: handled, PATIENCE_SECONDS, "the redriven message")

        assert handled == [letter.payload] == [EVERY_BYTE]
        for message in (messages[0], messages[-1]):
            assert message.id == event.event_id
            assert message.attributes["datacontenttype"] == "application/octet-stream"
            assert dt.datetime.fromisoformat(message.attributes["time"]) == event.occurred_at

    @pytest.mark.slow
    def test_a_service_that_reads_only_json_keeps_a_dead_letter_for_later(self, application, topic):
        writer = application(
            "shop", events=[Scanned], serializer=RawSerializer(), roles="write,relay"
        )
        handled = []
        before = application("desk", events=[Scanned])
        # As in the middle of a change of format, this one declares JSON and reads both.
        after = application("desk", events=[Scanned], serializer=RawSerializer("application/json"))
        for reader in (before, after):
            subscribe = reader.subscriber("desk", event_type=Scanned, topic=topic)
            subscribe(lambda event: handled.append(event.data))
        self.create_topics(before)

        with before, writer:
            record(writer, [Scanned(aggregate_id="a", data=EVERY_BYTE)])
            wait_for(before.dead_letters.search, PATIENCE_SECONDS, "the dead letter")
        with after:
            (letter,) = after.dead_letters.search()
            assert after.dead_letters.redrive([letter.id]) == 1
            wait_for(lambda: handled, PATIENCE_SECONDS, "the redriven event")

        assert "application/octet-stream" in letter.error
        assert handled == [EVERY_BYTE]

    @pytest.mark.slow
    def test_a_dead_letter_reaches_a_decoder_that_was_added_later(self, application, topic):
        def decode(message):
            return Decoded(aggregate_id=message.attributes["subject"], data=message.body)

        writer = application(
            "shop", events=[Scanned], serializer=RawSerializer(), roles="write,relay"
        )
        handled = []
        before = application("desk", events=[Scanned])
        before.subscriber("desk", event_type=Scanned, topic=topic)(lambda event: None)
        after = application("desk", events=[Decoded], formats={topic: decode})
        after.subscriber("desk", event_type=Decoded)(lambda event: handled.append(event.data))
        self.create_topics(before)

        with before, writer:
            record(writer, [Scanned(aggregate_id="a", data=EVERY_BYTE)])
            wait_for(before.dead_letters.search, PATIENCE_SECONDS, "the dead letter")
        with after:
            (letter,) = after.dead_letters.search()
            assert after.dead_letters.redrive([letter.id]) == 1
            wait_for(lambda: handled, PATIENCE_SECONDS, "the redriven event")

        assert handled == [EVERY_BYTE]
