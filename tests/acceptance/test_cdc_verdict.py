"""The verdict of `make cdc` reports each kind of violation."""

import pytest

from tests.acceptance.cdc.verdict import VIOLATIONS, broken_rules, compare

A1, A2, B1 = ("a", 1), ("a", 2), ("b", 1)
ALL = [A1, A2, B1]


def problems(on_topic, applied, events=3):
    figures = dict.fromkeys(VIOLATIONS, 0) | compare(set(ALL), on_topic, applied)
    return broken_rules(figures, events=events)


def test_duplicates_on_the_topic_are_counted_and_allowed():
    on_topic = [B1, A1, A2, A1]

    assert compare(set(ALL), on_topic, ALL)["duplicates"] == 1
    assert problems(on_topic, ALL) == []


@pytest.mark.parametrize(
    ("on_topic", "applied", "figure"),
    [
        ([A1, B1], [A1, B1], "lost"),
        (ALL, [A1, B1], "lost"),
        ([A2, A1, A2, B1], ALL, "overtaken"),
        (ALL, [A2, A1, B1], "overtaken"),
        (ALL, [*ALL, A1], "applied_twice"),
        ([*ALL, ("b", 2)], ALL, "uncommitted"),
    ],
)
def test_a_violation_is_reported(on_topic, applied, figure):
    assert problems(on_topic, applied) == [f"{figure} is 1, expected 0"]


def test_a_run_with_too_few_events_fails():
    assert problems(ALL, ALL, events=4) == ["events is 3, expected at least 4"]
