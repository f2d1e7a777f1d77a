"""The verdict of the neighbours part detects each kind of violation."""

import pytest

from tests.acceptance.faults.durable.verdict import Call
from tests.acceptance.faults.neighbours.part import neighbour_cases
from tests.acceptance.faults.neighbours.scenarios import SCENARIOS
from tests.acceptance.faults.neighbours.trace import Note, Trace
from tests.acceptance.faults.neighbours.verdict import judge, overlapping_jobs
from tests.acceptance.faults.rules import broken_rules

FIRST = Call("ordered_session", 0, 0)
SECOND = Call("ordered_session", 0, 1)
FIRST_PLAIN = Call("ordered_plain", 0, 0)
SECOND_PLAIN = Call("ordered_plain", 0, 1)
BAD = Call("bad", 0, 0)
SUCCESSOR = Call("bad", 0, 1)
OTHER_BAD = Call("bad", 1, 0)


def notes(*points: tuple[str, Call, int]) -> list[Note]:
    return [Note(what, call, pid, at=0) for what, call, pid in points]


def calls(*attempts: tuple[int, bool]) -> list[Note]:
    """Return the calls of one job, from their attempt numbers and ``was_interrupted``."""
    return [
        Note("call_after_interruption" if was_interrupted else "call", BAD, 1, 0, attempt)
        for attempt, was_interrupted in attempts
    ]


CORRECT = {
    "expected": {FIRST, SECOND, FIRST_PLAIN, SECOND_PLAIN},
    "journal": [FIRST, SECOND],
    "traced": [FIRST_PLAIN, FIRST_PLAIN, SECOND_PLAIN],
    "bad_notes": notes(("end", BAD, 1), ("start", SUCCESSOR, 1), ("start", OTHER_BAD, 1)),
    "dead_letters": [OTHER_BAD],
    "calls": calls((1, False), (2, False), (2, True), (3, True)),
}


def test_a_bad_dead_letter_and_a_repeated_call_without_a_session_break_no_rule() -> None:
    assert broken_rules(judge(**CORRECT)) == []


@pytest.mark.parametrize(
    ("change", "violation"),
    [
        ({"journal": [FIRST]}, "lost"),
        ({"traced": [FIRST_PLAIN]}, "lost"),
        ({"journal": [FIRST, FIRST, SECOND]}, "applied_twice"),
        ({"journal": [SECOND, FIRST]}, "overtaken"),
        ({"traced": [SECOND_PLAIN, FIRST_PLAIN]}, "overtaken"),
        ({"bad_notes": notes(("start", SUCCESSOR, 1), ("end", BAD, 2))}, "overtaken"),
        ({"dead_letters": [BAD]}, "overtaken"),
        ({"dead_letters": [SECOND_PLAIN]}, "healthy_dead_letters"),
        ({"calls": calls((1, False), (1, False))}, "unmarked_repeats"),
        ({"calls": calls((1, False), (1, True), (1, False))}, "unmarked_repeats"),
        ({"calls": calls((1, False), (1, True), (2, False))}, "unmarked_repeats"),
    ],
)
def test_a_violation_breaks_its_rule(change, violation) -> None:
    figures = judge(**CORRECT | change)

    assert broken_rules({"neighbours": figures}) == [f"neighbours.{violation} is 1, not 0"]


def test_the_first_call_of_a_stalled_process_may_start_after_its_repetition() -> None:
    figures = judge(**CORRECT | {"calls": calls((1, True), (1, False))})

    assert (figures["repeats"], figures["unmarked_repeats"]) == (1, 0)


def test_a_job_overlaps_only_if_its_previous_process_continues() -> None:
    handed_over = notes(("start", BAD, 1), ("progress", BAD, 1), ("start", BAD, 2))

    assert overlapping_jobs([*handed_over, *notes(("progress", BAD, 2))]) == set()
    assert overlapping_jobs([*handed_over, *notes(("progress", BAD, 1))]) == {BAD}


def test_a_trace_returns_the_requested_notes_and_ignores_an_incomplete_line(tmp_path) -> None:
    path = tmp_path / "trace.jsonl"
    trace = Trace(path)
    trace.write("start", BAD, amount=2)
    trace.write("end", BAD)
    path.write_text(path.read_text() + '["start"')

    assert [(note.call, note.amount) for note in trace.read("start")] == [(BAD, 2)]


def test_each_scenario_runs_on_both_databases_and_both_kinds_of_engine() -> None:
    for scenario in SCENARIOS:
        cases = [case for case in neighbour_cases(quick=False) if case.scenario == scenario]

        assert {case.database for case in cases} == {"postgresql", "mariadb"}
        assert {case.style for case in cases} == {"sync", "async"}
