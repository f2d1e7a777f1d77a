"""Bounds the Python calls and the SQL statements in each step of an event's path.

A started service runs in a new interpreter, which has no listeners, log handlers or tracer
providers of other tests. Each step is counted on its own thread, so polls do not count.

On MariaDB, the service has a broker, and the statements are all round trips, including COMMIT.
"""

import functools
import json
from typing import NamedTuple

import pytest

from tests.support.databases import own_database
from tests.support.script import run_program


class Budget(NamedTuple):
    calls: int
    statements: int


# Measured with the locked dependencies.
_BUDGETS = {
    "postgresql": {
        "command": Budget(calls=1523, statements=3),
        "delivery": Budget(calls=756, statements=1),
        "handler": Budget(calls=1162, statements=2),
    },
    "mariadb": {
        "command": Budget(calls=1650, statements=4),
        "claim": Budget(calls=350, statements=1),
        "send": Budget(calls=67, statements=0),
        "delivery": Budget(calls=925, statements=5),
        "handler": Budget(calls=1159, statements=3),
        "release": Budget(calls=617, statements=2),
    },
    "sqlite": {
        "command": Budget(calls=1401, statements=4),
        "delivery": Budget(calls=1301, statements=9),
        "handler": Budget(calls=1339, statements=3),
    },
}
# A command needs 4% more calls with SQLAlchemy 2.0. Otherwise, versions differ by up to 2%.
_MAX_RATIO = 1.08
_MIN_RATIO = 0.85
_EVENTS = 12

_TOO_MUCH = (
    "The captured output lists the calls by module. To see what has grown, compare it with the "
    "output of `pytest -rP` for this test before your change. Raise the budget only if the extra "
    "work is worth its cost for every event, and give the reason in the commit message."
)
_TOO_LITTLE = (
    "Check that programs/call_budgets.py still wraps the method that does all of this step's "
    "work. If it does and the step has become cheaper, lower the budget."
)

_MARKS = {
    "postgresql": pytest.mark.service("postgresql"),
    "mariadb": pytest.mark.service("mariadb"),
    "sqlite": pytest.mark.extended,
}
_CASES = [
    pytest.param(name, step, marks=_MARKS[name]) for name in _BUDGETS for step in _BUDGETS[name]
]


@pytest.fixture(scope="module")
def samples_of(tmp_path_factory):
    @functools.cache
    def measure(database_name):
        program = "tests.adapters.app.programs.call_budgets:print_samples"
        with own_database(database_name, tmp_path_factory.mktemp("budgets")) as url:
            done = run_program(program, url, _EVENTS)
        assert done.returncode == 0, done.stderr
        return json.loads(done.stdout)

    return measure


@pytest.mark.parametrize(("database_name", "step"), _CASES)
def test_each_step_of_an_event_stays_within_its_budget(database_name, samples_of, step):
    """The program names the method that each step stands for."""
    budget = _BUDGETS[database_name][step]
    ranked = sorted(samples_of(database_name)[step], key=lambda sample: sample["calls"])
    # On a stalled machine, the relay may send an event instead of the eager publisher.
    assert len(ranked) >= _EVENTS // 2, f"{len(ranked)} samples of {_EVENTS} events. {_TOO_LITTLE}"

    # Warm-up and waits for locks add calls, and an expired claim ends a step early. The lower
    # quartile ignores both.
    sample = ranked[len(ranked) // 4]
    for module, calls in sorted(sample["modules"].items()):
        print(f"{calls:5} {module}")
    measured = Budget(calls=sample["calls"], statements=sample["statements"])
    summary = f"{step}: expected about {budget}, got {measured}."
    print(summary)

    assert measured.calls <= budget.calls * _MAX_RATIO, f"{summary} {_TOO_MUCH}"
    # A simple statement needs too few calls to exceed the allowance.
    assert measured.statements <= budget.statements, f"{summary} {_TOO_MUCH}"
    assert measured.calls >= budget.calls * _MIN_RATIO, f"{summary} {_TOO_LITTLE}"
    assert measured.statements == budget.statements, f"{summary} {_TOO_LITTLE}"
