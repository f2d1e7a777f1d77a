"""Tests of compressed bodies, for each consumer that decompresses them itself."""

import json
import secrets
import sys
from compression import zstd
from typing import ClassVar

import lz4.frame
import pytest
import sqlalchemy as sa

from pragmatic_ddd import DomainEvent
from pragmatic_ddd.application.events.dead_letters import is_foreign
from pragmatic_ddd_app import Application, JavaFormat
from pragmatic_ddd_orjson import EventTypeRegistry, OrjsonEventSerializer
from pragmatic_ddd_rocketmq_remoting.messages import MAX_BODY_BYTES, encode_properties
from pragmatic_ddd_rocketmq_remoting.protocol import send_fields
from tests.services import remoting
from tests.services.rocketmq import broker_port
from tests.support.brokers.catalogue import broker
from tests.support.waiting import wait_for

_PATIENCE_SECONDS = 90
_LZ4_FLAGS = 0x101
_ZSTANDARD_FLAGS = 0x201
_ZSTANDARD_MAGIC = b"\x28\xb5\x2f\xfd"
_EXTRA = ".[rocketmq-compression]"


class Noted(DomainEvent, name="compression.noted"):
    pass


def _send(topic, body, flags, attributes):
    properties = {f"ce_{name}": value for name, value in attributes.items()}
    encoded = encode_properties({"UNIQ_KEY": secrets.token_hex(16), **properties})
    fields = {**send_fields(topic, 0, encoded, "raw"), "sysFlag": str(flags)}
    remoting.request(broker_port(), remoting.RequestCode.SEND_MESSAGE, fields, body)


def _attributes(name, event_type=Noted.event_type):
    return {"specversion": "1.0", "source": "/", "id": name, "type": event_type, "subject": name}


def _send_every_kind(topic, label, compress, flags):
    """Send one message of each kind, and return their aggregate ids."""
    sent = []
    for kind, suffix in [
        ("binary", ""),
        ("structured", ""),
        ("structured", "-decoder"),
        ("foreign", "-decoder"),
        ("java", "-java"),
    ]:
        name = f"{label}-{kind}{suffix}"
        document = {
            "binary": {"aggregate_id": name},
            "structured": {**_attributes(name), "data": {"aggregate_id": name}},
            "foreign": {"name": name},
            "java": {"realEventName": "Noted", "eventData": {"eventId": name, "entityId": name}},
        }[kind]
        attributes = _attributes(name) if kind == "binary" else {}
        _send(topic + suffix, compress(json.dumps(document).encode()), flags, attributes)
        sent.append(name)
    return sent


def _dead_letters(app, count):
    wait_for(lambda: len(app.dead_letters.search()) >= count, _PATIENCE_SECONDS, "dead letters")
    return app.dead_letters.search()


class CompressedMessageTests:
    """``over`` is a name from ``tests/support/brokers``."""

    over: str
    settings: ClassVar = {}

    @pytest.fixture
    def topic(self):
        return f"compressed-{secrets.token_hex(6)}"

    @pytest.fixture
    def handled(self):
        return []

    @pytest.fixture(params=["service", "by hand"])
    def app(self, request, tmp_path, topic, handled):
        """Yield the group's application. With a hand-wired consumer, it is not started."""
        metadata = sa.MetaData()
        formats = {
            f"{topic}-decoder": lambda message: Noted(aggregate_id=message.json()["name"]),
            f"{topic}-java": JavaFormat({"Noted": Noted}),
        }
        app = Application.service(
            "shop",
            sa.create_engine(f"sqlite:///{tmp_path}/shop.db", poolclass=sa.NullPool),
            metadata=metadata,
            broker=broker(self.over).url,
            settings={**broker(self.over).settings, **self.settings},
            topic=topic,
            group=f"{topic}-group",
            events=[Noted],
            formats=formats,
        )

        def record(event: Noted) -> None:
            handled.append(event.aggregate_id)

        app.subscriber("record", topic=[topic, *formats])(record)
        metadata.create_all(app.engine)
        app.create_topics()
        consumer = app if request.param == "service" else self._wire_by_hand(topic, formats, record)
        with consumer:
            yield app

    def _wire_by_hand(self, topic, formats, handler):
        """Return an event manager with one subscriber for each topic."""
        topics = {f"record-{index}": name for index, name in enumerate([topic, *formats])}
        keys = {f"event.topic.subscriber.{code}": name for code, name in topics.items()}
        manager = broker(self.over).wire_by_hand(
            OrjsonEventSerializer(EventTypeRegistry(Noted)),
            topic=topic,
            group=f"{topic}-group",
            settings={**self.settings, **keys},
            formats=formats,
        )
        for code in topics:
            manager.register_subscriber(code, Noted, handler)
        return manager

    def test_every_kind_of_message_is_handled_or_dead_lettered_and_redriven(
        self, app, topic, handled, monkeypatch
    ):
        with monkeypatch.context() as without_lz4:
            without_lz4.setitem(sys.modules, "lz4", None)
            _send(topic, lz4.frame.compress(b"{}"), _LZ4_FLAGS, _attributes("a", "unsubscribed"))
            expected = _send_every_kind(topic, "redriven", lz4.frame.compress, _LZ4_FLAGS)
            letters = _dead_letters(app, 5)
            for letter in letters:
                assert _EXTRA in letter.error
                assert _EXTRA in letter.problem

        assert sum(map(is_foreign, app.dead_letters.search())) == 2
        assert app.dead_letters.redrive([letter.id for letter in letters]) == 5

        invalid_bodies = {
            "exceeds": zstd.compress(bytes(MAX_BODY_BYTES + 1)),
            "corrupt": _ZSTANDARD_MAGIC + b"\xff" * 20,
        }
        for cause, body in invalid_bodies.items():
            _send_every_kind(topic, cause, lambda _, body=body: body, _ZSTANDARD_FLAGS)
        expected += _send_every_kind(topic, "lz4", lz4.frame.compress, _LZ4_FLAGS)
        expected += _send_every_kind(topic, "zstandard", zstd.compress, _ZSTANDARD_FLAGS)
        wait_for(lambda: set(handled) == set(expected), _PATIENCE_SECONDS, "the valid events")

        letters = _dead_letters(app, 10)
        assert len(letters) == 10
        for cause, body in invalid_bodies.items():
            matching = [letter for letter in letters if cause in letter.error]
            assert [letter.payload for letter in matching] == [body] * 5
            assert all(cause in letter.problem for letter in matching)
