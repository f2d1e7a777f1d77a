"""The verdict of the replicas part detects each kind of violation, and measures the pause."""

import pytest

from tests.acceptance.faults.durable.verdict import Call
from tests.acceptance.faults.replicas.verdict import Entry, judge, with_bulks
from tests.acceptance.faults.rules import broken_rules

_FIRST = Entry("first", order_id=1, step=1, raised_at=10.0, handled_at=10.5)
_SECOND = Entry("second", order_id=1, step=2, raised_at=11.0, handled_at=40.5)
_BOTH = {"first", "second"}


def test_a_complete_journal_breaks_no_rule_and_shows_the_pause() -> None:
    figures = judge([_FIRST, _SECOND], confirmed={"first"}, stored=_BOTH)

    assert broken_rules(figures) == []
    assert figures["events"] == 2
    assert (figures["longest_pause_s"], figures["longest_delay_s"]) == (30.0, 29.5)


@pytest.mark.parametrize(
    ("journal", "confirmed", "stored", "violation"),
    [
        pytest.param([_FIRST], _BOTH, {"first"}, "lost", id="commit-lost-by-the-database"),
        pytest.param([_FIRST], {"first"}, _BOTH, "lost", id="unconfirmed-commit-not-handled"),
        pytest.param([_FIRST, _SECOND, _FIRST], _BOTH, _BOTH, "applied_twice", id="repeated"),
        pytest.param([_SECOND, _FIRST], _BOTH, _BOTH, "overtaken", id="reversed"),
        pytest.param([_FIRST, _SECOND], {"first"}, {"first"}, "phantoms", id="rolled-back"),
    ],
)
def test_a_violation_breaks_its_rule(journal, confirmed, stored, violation) -> None:
    figures = judge(journal, confirmed=confirmed, stored=stored)

    assert broken_rules(figures) == [f"{violation} is 1, not 0"]


@pytest.mark.parametrize(
    ("steps", "broken"),
    [
        ([1, 1, 2], []),
        ([1], ["lost is 1, not 0"]),
        ([2, 1], ["overtaken is 1, not 0"]),
        ([1, 2, 3], ["phantoms is 1, not 0"]),
    ],
)
def test_the_jobs_of_a_bulk_may_only_be_repeated(steps, broken) -> None:
    jobs = {Call("newsletters", 1, 1), Call("newsletters", 1, 2)}
    ended = [Call("newsletters", 1, step) for step in steps]
    figures = judge([_FIRST, _SECOND], confirmed=_BOTH, stored=_BOTH)

    assert broken_rules(with_bulks(figures, ended=ended, confirmed=jobs, stored=jobs)) == broken
