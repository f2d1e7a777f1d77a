"""Callers share a transaction, but neither the invalid event nor the long wait of another."""

import contextlib
import threading
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest

from pragmatic_ddd.application.durable import intake as intake_module
from pragmatic_ddd.application.durable.intake import Intake
from pragmatic_ddd.application.logs.permanent_failures import is_permanent_failure
from pragmatic_ddd.errors import EventDeserializationError, InboxUnavailableError, OutboxStoreError
from tests.unit.application.durable.builders import Step, labels_of, received

PATIENCE_SECONDS = 30


class Transactions:
    """Stores batches. That of ``z1`` waits for ``is_unlocked``, and ``x1`` is invalid."""

    def __init__(self):
        self.stored = []
        self.is_waiting = threading.Event()
        self.is_unlocked = threading.Event()

    def submit(self, events):
        labels = labels_of(events)
        if "z1" in labels:
            self.is_waiting.set()
            assert self.is_unlocked.wait(2 * PATIENCE_SECONDS)
        if "x1" in labels:
            raise EventDeserializationError(Step.event_type, "aggregate_id", "too long")
        self.stored.append(" ".join(labels))
        return [Step.event_type]


class ObservedEvents(list):
    """Shows when the intake adds these events to a shared batch."""

    def __init__(self, label):
        super().__init__(received(label))
        self.has_joined = threading.Event()

    def __iter__(self):
        self.has_joined.set()
        return super().__iter__()


@contextlib.contextmanager
def during_a_transaction(transactions):
    """Yield a function that stores an event in another thread, and returns its future."""
    intake = Intake(deliveries=None, submit=transactions.submit)
    with ThreadPoolExecutor(3) as pool:

        def store(label):
            events = ObservedEvents(label)
            future = pool.submit(intake.store, events)
            assert events.has_joined.wait(PATIENCE_SECONDS)
            return future

        try:
            store("z1")
            assert transactions.is_waiting.wait(PATIENCE_SECONDS)
            yield store
        finally:
            transactions.is_unlocked.set()


@pytest.fixture
def unlimited_wait(monkeypatch):
    monkeypatch.setattr(intake_module, "_MAX_WAIT_SECONDS", PATIENCE_SECONDS)


def test_callers_that_arrive_during_a_transaction_share_the_next(unlimited_wait):
    transactions = Transactions()

    with during_a_transaction(transactions) as store:
        futures = [store("a1"), store("b1")]

    assert transactions.stored == ["z1", "a1 b1"]
    assert [future.result() for future in futures] == [[Step.event_type]] * 2


def test_only_the_caller_of_an_invalid_event_fails(unlimited_wait):
    transactions = Transactions()

    with during_a_transaction(transactions) as store:
        valid = store("a1")
        invalid = store("x1")

    assert transactions.stored == ["z1", "a1"]
    assert valid.result() == [Step.event_type]
    assert isinstance(invalid.exception(), EventDeserializationError)


def test_a_transaction_that_waits_for_a_lock_does_not_hold_up_the_next():
    transactions = Transactions()

    with during_a_transaction(transactions) as store:
        store("a1").result(PATIENCE_SECONDS)

    assert transactions.stored == ["a1", "z1"]


@pytest.mark.parametrize(
    "use",
    [lambda intake: intake.store(received("a1")), lambda intake: intake.is_subscribed("paid")],
    ids=["store", "is_subscribed"],
)
@pytest.mark.parametrize(
    ("error", "needs_repair"), [(OutboxStoreError("down"), False), (KeyError("a bug"), True)]
)
def test_any_other_error_makes_the_message_wait(use, error, needs_repair):
    def fail(*_):
        raise error

    with pytest.raises(InboxUnavailableError) as raised:
        use(Intake(SimpleNamespace(event_types=fail), fail))

    assert is_permanent_failure(raised.value) is needs_repair


def test_the_store_decides_which_events_have_a_subscriber():
    intake = Intake(SimpleNamespace(event_types=lambda: {"paid"}), Transactions().submit)

    assert [intake.is_subscribed(name) for name in ("paid", "viewed")] == [True, False]
