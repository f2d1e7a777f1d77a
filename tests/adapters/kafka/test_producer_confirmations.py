"""The delivery reports of one call."""

import threading
import time

from confluent_kafka import KafkaError

from pragmatic_ddd_kafka.messages import RecordLocation
from pragmatic_ddd_kafka.producer import Confirmations

HERE = RecordLocation("events", 0, 7)


def test_call_waits_for_the_last_report() -> None:
    confirmations = Confirmations(2)
    confirmations.note(1, HERE)
    assert not confirmations.wait(until=time.monotonic() + 0.01)
    thread = threading.Thread(target=lambda: confirmations.note(0, KafkaError(KafkaError._FAIL)))

    thread.start()

    assert confirmations.wait(until=time.monotonic() + 10)
    thread.join()
    assert confirmations.of(1) is HERE
    assert isinstance(confirmations.of(0), KafkaError)


def test_only_the_first_report_counts() -> None:
    confirmations = Confirmations(1)
    confirmations.note(0, HERE)

    confirmations.note(0, KafkaError(KafkaError._FAIL))

    assert confirmations.of(0) is HERE
    assert confirmations.wait(until=0.0)


def test_empty_call_does_not_wait() -> None:
    assert Confirmations(0).wait(until=0.0)


def test_receipt_names_the_record_location() -> None:
    assert str(HERE) == "events/0@7"
    assert str(RecordLocation("events", 0, None)) == "events/0"
