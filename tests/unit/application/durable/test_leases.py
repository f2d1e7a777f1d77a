"""When leases are renewed, and what is reported if they have expired."""

import pytest

from pragmatic_ddd.application.durable.leases import Leases
from pragmatic_ddd.errors import OutboxStoreError
from tests.unit.application.durable.builders import queues, seconds
from tests.unit.application.durable.scripted_store import LEASE_SECONDS, ScriptedStore


@pytest.fixture
def store(simulation):
    return ScriptedStore(simulation)


@pytest.fixture
def leases(store):
    return Leases(store, seconds(LEASE_SECONDS))


def expiring(simulation, *remaining_seconds):
    """Return queues with this much of their leases left. ``None`` is a lost lease."""
    claimed = queues(" ".join(f"{key}1" for key in "abcdefg"[: len(remaining_seconds)]))
    for queue, remaining in zip(claimed, remaining_seconds, strict=True):
        queue.deadline = 0 if remaining is None else simulation.now + remaining
    return claimed


@pytest.mark.parametrize(
    ("before", "after"),
    [((20, 25), (20, 25)), ((19, 25), (30, 30)), ((None, 25), (None, 25)), ((None, 5), (None, 30))],
    ids=str,
)
def test_all_held_leases_are_renewed_once_a_third_of_one_has_passed(
    leases, simulation, caplog, before, after
):
    claimed = expiring(simulation, *before)

    leases.renew(claimed)

    expected = [queue.deadline for queue in expiring(simulation, *after)]
    assert [queue.deadline for queue in claimed] == expected
    assert caplog.records == []


def test_an_expired_lease_is_reported_once_with_its_current_event(leases, simulation, caplog):
    (queue,) = queues("a1 a2 a3")
    queue.finished = 1
    queue.deadline = simulation.now - 10

    leases.report_stall([queue])
    leases.renew([queue])

    (message,) = caplog.messages
    assert "40 s" in message
    assert "a2" in message


def test_a_report_names_at_most_five_events(leases, simulation, caplog):
    leases.renew(expiring(simulation, *[-1] * 7))

    assert "2 more" in caplog.text
    assert "f1 " not in caplog.text


def test_a_lease_that_expires_during_an_outage_is_not_reported_as_a_stall(
    leases, store, simulation, caplog
):
    claimed = expiring(simulation, 5)
    store.errors["renew"] = OutboxStoreError("down")
    with pytest.raises(OutboxStoreError):
        leases.renew(claimed)
    simulation.run(60)

    leases.report_stall(claimed)
    store.errors.clear()
    leases.renew(claimed)

    assert caplog.records == []


def test_a_shutdown_is_recorded_once_for_each_queue_and_again_after_an_error(leases, store):
    claimed = queues("a1 b1")
    store.errors["abandon"] = OutboxStoreError("down")
    leases.record_shutdown(claimed)
    assert leases.shutdown_error is store.errors.pop("abandon")

    leases.record_shutdown(claimed[:1])
    leases.record_shutdown(claimed)

    assert store.shut_down == ["a", "b"]
    assert leases.shutdown_error is None
