import attrs
import pytest

from pragmatic_ddd.application.outbox.destination.identity import Destination
from pragmatic_ddd.application.outbox.destination.rule import (
    Reason,
    Refusal,
    decide,
    record_after_admission,
    record_from_receipts,
    state_without_table,
)
from pragmatic_ddd.application.outbox.destination.state import DestinationRecord, OutboxState

NOW = 10_000
NEW = Destination(name="new", derived_name="new", group="shop")
CONFIRMED = attrs.evolve(NEW, previous="old")
RUNNING = {"sender": NOW + 1}


def state(present="old", *, has_older_rows=True, groups=(), **fields):
    fields = {"since": NOW - 1, "admitted_at": {present: 1}, "has_sent": True} | fields
    record = DestinationRecord(present=present, **fields)
    return OutboxState(now=NOW, record=record, has_older_rows=has_older_rows, groups=groups)


CASES = {
    "new outbox": (NEW, OutboxState(now=NOW, record=None), None),
    "same destination": (NEW, state("new", leases=RUNNING), None),
    "running": (NEW, state(leases=RUNNING, has_older_rows=False), Reason.RUNNING),
    "expired lease": (NEW, state(leases={"sender": NOW}, has_older_rows=False), None),
    "waiting rows": (NEW, state(), Reason.WAITING_ROWS),
    "nothing sent": (NEW, state(has_sent=False), None),
    "confirmed": (CONFIRMED, state(leases=RUNNING), None),
    "confirmed for another": (CONFIRMED, state("other"), Reason.WAITING_ROWS),
    "earlier": (NEW, state(leases=RUNNING, admitted_at={"new": 0, "old": 1}), None),
    "displaced": (NEW, state(leases=RUNNING, admitted_at={"old": 1, "new": 2}), Reason.RUNNING),
    "restarted stray": (NEW, state(admitted_at={"old": 1, "new": 2}), Reason.WAITING_ROWS),
    "unknown groups": (NEW, state("group:billing", groups=None), Reason.WAITING_ROWS),
    "first broker": (NEW, state("group:shop", groups=["shop"]), None),
    "first broker too early": (NEW, state("group:shop", leases=RUNNING), Reason.RUNNING),
    "another group": (NEW, state("group:billing", groups=["billing"]), Reason.WAITING_ROWS),
    "moved group": (NEW, state("group:billing", groups=["shop"]), None),
    "in process": (NEW, state("in-process"), None),
    "confirmed rollback": (CONFIRMED, state(retired="new", leases=RUNNING), None),
}


@pytest.mark.parametrize(("own", "found", "reason"), CASES.values(), ids=CASES)
def test_the_decision(own, found, reason):
    assert decide(own, found) == (reason and Refusal(found.record.present, reason))


def test_a_running_sender_does_not_undo_a_confirmed_move():
    found = state(retired="new", has_older_rows=False)

    assert decide(CONFIRMED, found, was_admitted=True) == Refusal("old", Reason.MOVED)


def test_a_displaced_sender_resumes_with_the_waiting_rows():
    assert decide(NEW, state(admitted_at={"old": 1, "new": 2}), was_admitted=True) is None


@pytest.mark.parametrize(("age", "resumes"), [(30, False), (31, True)])
def test_a_retired_sender_resumes_if_its_successor_has_never_worked(age, resumes):
    found = state(retired="new", has_sent=False, since=NOW - age)

    assert (decide(NEW, found, was_admitted=True) is None) == resumes


@pytest.mark.parametrize(("last", "names"), [(3601, ["old", "new"]), (3602, ["new"])])
def test_an_hour_of_receipts_makes_a_takeover_final(last, names):
    record = record_from_receipts([("old", 1), ("new", 2), ("new", last)], NOW)

    assert (record.present, list(record.admitted_at)) == ("new", names)


def test_a_withdrawn_successor_cannot_displace_the_sender_that_has_resumed():
    record = record_after_admission(NEW, state("canary", retired="new", has_sent=False), "own")
    canary = Destination(name="canary", derived_name="canary")

    assert decide(canary, OutboxState(now=NOW, record=record)) == Refusal("new", Reason.RUNNING)


def test_a_takeover_is_provisional_for_an_hour():
    record = record_after_admission(NEW, state(), "own")

    def may_return_after(seconds):
        later = OutboxState(now=NOW + seconds, record=record)
        return set(record_after_admission(NEW, later, "own").admitted_at)

    assert (record.present, record.since, record.has_sent) == ("new", NOW, False)
    assert may_return_after(3599) == {"old", "new"}
    assert may_return_after(3600) == {"new"}


def test_a_confirmed_move_is_final_and_waits_for_running_senders():
    record = record_after_admission(CONFIRMED, state(leases=RUNNING), None)

    assert record == DestinationRecord(
        present="new", since=NOW + 6, admitted_at={"new": NOW + 6}, retired="old"
    )


@pytest.mark.parametrize(("old_admitted_at", "expected"), [(1, NOW), (3, 2)])
def test_a_repeated_move_is_dated_anew_but_a_return_is_not(old_admitted_at, expected):
    found = state(admitted_at={"old": old_admitted_at, "new": 2})

    assert record_after_admission(CONFIRMED, found, None).admitted_at == {"new": expected}


def test_without_the_table_only_the_earliest_destination_is_never_checked_again():
    first = state("new", admitted_at={"old": 1, "new": 2})
    latest = attrs.evolve(first, now=NOW + 2, last_sent_at={"old": NOW + 1})
    earliest = Destination(name="old", derived_name="old")

    found = state_without_table(NEW, first, latest, was_admitted=True)

    assert decide(NEW, found) == Refusal("old", Reason.RUNNING)
    assert state_without_table(earliest, first, latest, was_admitted=True).record is None


@pytest.mark.parametrize(("left", "renewed"), [(16, 16), (15, 30), (-1, 30)])
def test_a_lease_is_renewed_after_half_of_its_time(left, renewed):
    found = state("new", leases={"own": NOW + left, "killed": NOW, **RUNNING})

    assert record_after_admission(NEW, found, "own").leases == {"own": NOW + renewed, **RUNNING}


@pytest.mark.parametrize(
    ("sent_after", "was_admitted", "reason"),
    [(99, True, Reason.RUNNING), (50, True, None), (50, False, Reason.WAITING_ROWS)],
)
def test_without_the_table_a_recent_receipt_counts_as_a_lease(sent_after, was_admitted, reason):
    last_sent_at = {"old": NOW + sent_after, "new": NOW + 100}
    latest = attrs.evolve(state("new"), now=NOW + 100, last_sent_at=last_sent_at)

    found = state_without_table(NEW, state(), latest, was_admitted=was_admitted)

    assert decide(NEW, found) == (reason and Refusal("old", reason))
