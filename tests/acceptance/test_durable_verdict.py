"""The durable part reports each kind of violation, in a journal and with a bug in the library."""

import json

import pytest

from tests.acceptance.faults.durable.verdict import (
    VIOLATIONS,
    Call,
    Entry,
    judge,
    judge_calls_without_session,
)
from tests.acceptance.faults.rules import broken_rules
from tests.support.script import run_program

_PROGRAMS = "tests.acceptance.programs.durable_verdict"

FIRST, SECOND, OTHER = Call("single", 0, 1), Call("single", 0, 2), Call("single", 1, 1)
DEPENDENT, DELAYED = Call("dependent", 0, 1), Call("delayed", 0, 1)
CORRECT = (FIRST, SECOND, OTHER, DEPENDENT, DELAYED)


@pytest.mark.parametrize(
    ("calls", "age", "overdue", "violation"),
    [
        (CORRECT, 1, set(), None),
        ([FIRST, SECOND, DEPENDENT, DELAYED], 1, {OTHER}, "lost"),
        ([*CORRECT, FIRST], 1, set(), "applied_twice"),
        ([SECOND, FIRST, OTHER, DEPENDENT, DELAYED], 1, set(), "overtaken"),
        (CORRECT, 1, {OTHER}, "blocked_others"),
        ([DEPENDENT, FIRST, SECOND, OTHER, DELAYED], 1, set(), "too_early"),
        (CORRECT, 0.1, set(), "too_early"),
        ([*CORRECT, Call("single", 2, 1)], 1, set(), "phantoms"),
    ],
)
def test_a_violation_is_counted_and_fails_the_report(calls, age, overdue, violation) -> None:
    journal = [Entry(call, age) for call in calls]

    figures = judge(journal, expected=set(CORRECT), optional=set(), overdue=overdue)

    assert figures == {name: int(name == violation) for name in VIOLATIONS}
    expected = [f"durable.{violation} is 1, not 0"] if violation else []
    assert broken_rules({"durable": figures}) == expected


def _calls(*calls):
    return [(what, call) for call in calls for what in ("start", "end")]


@pytest.mark.parametrize(
    ("notes", "violation"),
    [
        ([("start", FIRST), ("failure", FIRST), *_calls(FIRST, FIRST, SECOND)], None),
        ([*_calls(FIRST), ("start", SECOND)], "lost"),
        (_calls(SECOND, FIRST), "overtaken"),
        (_calls(FIRST, SECOND, OTHER), "phantoms"),
        ([*_calls(FIRST), ("start", SECOND), *_calls(FIRST), ("end", SECOND)], "late_repeats"),
        ([("start", FIRST), *_calls(FIRST, SECOND, SECOND)], "excess_repeats"),
    ],
)
def test_a_violation_by_a_handler_without_a_session_is_counted(notes, violation) -> None:
    counts = judge_calls_without_session(notes, expected={FIRST, SECOND}, allowed_repeats=1)

    assert {name: count for name, count in counts.items() if count} == (
        {violation: 1} if violation else {}
    )


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize("violation", ["lost", "applied_twice", "overtaken", "blocked_others"])
def test_a_run_detects_a_bug_in_the_library(violation, tmp_path) -> None:
    done = run_program(f"{_PROGRAMS}:{violation}", tmp_path, timeout_seconds=280)

    assert done.returncode == 1
    assert json.loads(done.stdout)[violation] > 0
