"""What the rule remembers of earlier destinations."""

import pytest

from pragmatic_ddd.application.outbox.destination import rule
from pragmatic_ddd.application.outbox.destination.identity import Destination
from pragmatic_ddd.application.outbox.destination.state import DestinationRecord, OutboxState

NOW = 10_000
OLD = Destination(name="old", derived_name="old")
NEW = Destination(name="new", derived_name="new")


def test_receipts_protect_the_rows_that_wait_for_their_destination():
    record = rule.record_from_receipts([("old", 1)], NOW)

    refusal = rule.decide(NEW, OutboxState(now=NOW, record=record, has_older_rows=True))

    assert refusal == rule.Refusal("old", rule.Reason.WAITING_ROWS)


def test_a_retired_destination_stays_retired_if_a_third_one_takes_over():
    moved = DestinationRecord(present="second", since=1, admitted_at={"second": 1}, retired="old")

    record = rule.record_after_admission(NEW, OutboxState(now=NOW, record=moved), "lease")

    refusal = rule.decide(OLD, OutboxState(now=NOW, record=record), was_admitted=True)
    assert refusal == rule.Refusal("new", rule.Reason.MOVED)


@pytest.mark.parametrize(("age", "is_remembered"), [(3599, True), (3600, False)])
def test_without_the_table_the_earlier_destination_is_forgotten_after_an_hour(age, is_remembered):
    first = OutboxState(now=NOW, record=rule.record_from_receipts([("old", 1)], NOW))
    latest = OutboxState(now=NOW + age, record=rule.record_from_receipts([("new", NOW)], NOW + age))

    state = rule.state_without_table(NEW, first, latest, was_admitted=True)

    assert state.record == (first.record if is_remembered else None)
