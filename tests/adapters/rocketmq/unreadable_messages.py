"""Messages that a broker accepts and a consumer cannot read, for the tests of both channels."""

import datetime as dt
import random
import uuid
import zlib

from tests.services import remoting
from tests.services.rocketmq import broker_port
from tests.services.rocketmq_messages import stored_messages
from tests.support.waiting import holds

MAX_BODY_BYTES = 4 * 1024 * 1024
DEADLINE = dt.timedelta(seconds=90)

_BODIES = {
    "empty": b"",
    "nul": b"\0a\0b",
    "not-utf-8": b"\xff\xfe\x80",
    "largest": random.Random(0).randbytes(MAX_BODY_BYTES),
}
_PROPERTIES = {
    "control": dict.fromkeys(("ce_subject", "KEYS", "TAGS", "__SHARDINGKEY"), "a\n|\x7f\x85b"),
    "long-value": {"ce_subject": "x" * 32_000},
    "long-key": {"KEYS": "x" * 32_000},
    "long-tag": {"TAGS": "x" * 32_000},
    "long-sharding-key": {"__SHARDINGKEY": "x" * 32_000},
    "odd-message-id": {"UNIQ_KEY": "a b\n"},
    "many": {f"ce_extension{number}": "x" * 30 for number in range(200)},
}


def send_raw(topic, event_type, event_id, body, *, properties=(), compressed=False):
    """Store a message in queue 0 without any client-side validation."""
    properties = {
        "UNIQ_KEY": uuid.uuid4().hex,
        "ce_specversion": "1.0",
        "ce_source": "/test",
        "ce_id": event_id,
        "ce_type": event_type,
        "ce_subject": "order-1",
        **dict(properties),
    }
    fields = {
        "producerGroup": "raw",
        "topic": topic,
        "defaultTopic": "TBW102",
        "defaultTopicQueueNums": "1",
        "queueId": "0",
        "sysFlag": str(int(compressed)),
        "bornTimestamp": "0",
        "flag": "0",
        "properties": "".join(f"{name}\x01{value}\x02" for name, value in properties.items()),
    }
    remoting.request(broker_port(), remoting.RequestCode.SEND_MESSAGE, fields, body)


def send_unreadable_messages(topic, event_type):
    """Send each unreadable message, then a valid event with total 7 to the same queue."""
    for name, body in _BODIES.items():
        # A broker accepts an empty body only in compressed form.
        send_raw(topic, event_type, name, body or zlib.compress(body), compressed=not body)
    for name, properties in _PROPERTIES.items():
        send_raw(topic, event_type, name, b"{", properties=properties)
    send_raw(topic, event_type, "valid", b'{"aggregate_id":"order-1","total":7}')


def dead_letters(group, count):
    """Wait for a number of dead letters and return them by event id."""

    def read():
        return {
            message.properties["ce_id"]: message
            for message in stored_messages(f"{group}-dead-letter")
        }

    holds(lambda: len(read()) >= count, DEADLINE)
    return read()


def assert_all_are_dead_letters(group, *, max_body_bytes):
    letters = dead_letters(group, len(_BODIES | _PROPERTIES))
    assert letters.keys() == (_BODIES | _PROPERTIES).keys(), sorted(letters)
    for name, body in _BODIES.items():
        letter = letters[name]
        assert letter.body == (body[:max_body_bytes] or b"null"), name
        altered = None if letter.body == body else "body"
        assert letter.properties.get("dead_letter_altered") == altered, name
    for name in ("control", "long-value"):
        assert letters[name].properties["dead_letter_altered"] == "properties", name
