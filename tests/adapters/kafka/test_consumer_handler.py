"""What the Kafka consumer adds to the shared retry handler."""

import logging
import time

from pragmatic_ddd.application.events import Redeliveries
from pragmatic_ddd.application.events.retries import RetryingHandler
from pragmatic_ddd_kafka.consumer import RecordHandler
from pragmatic_ddd_kafka.messages import ReceivedRecord

RECORD = ReceivedRecord(topic="events", partition=0, offset=4)


def a_failing_handler(calls, **options):
    def fail(*_):
        calls.append("handle")
        raise ValueError

    retries = RetryingHandler(
        handle=fail,
        dead_letter=lambda *_: calls.append("dead letter"),
        redeliveries=Redeliveries(max_attempts=2),
        key=lambda record: record.identity,
        logger=logging.getLogger(__name__),
    )
    return RecordHandler(retries=retries, **options)


def test_attempts_restart_after_a_reassignment():
    calls = []
    handler = a_failing_handler(calls)

    handler.settle(RECORD)
    handler.forget(RECORD)

    assert handler.settle(RECORD) is not None
    assert handler.settle(RECORD) is None
    assert calls == ["handle", "handle", "handle", "dead letter"]


def test_a_record_that_is_not_due_is_not_tried():
    calls = []
    handler = a_failing_handler(calls, seconds_left=lambda _: 5.0)

    assert time.monotonic() + 5 <= handler.settle(RECORD) <= time.monotonic() + 5
    assert calls == []
    handler.settle(RECORD, is_due=True)
    assert calls == ["handle"]
