"""Bounds the Python calls and the SQL statements in each of an event's three transactions.

A started service runs in a new interpreter, which has no listeners, log handlers or tracer
providers of other tests. Each step is counted on its own thread, so polls do not count.
"""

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
        "handler": Budget(calls=1216, statements=2),
    },
    "sqlite": {
        "command": Budget(calls=1401, statements=4),
        "delivery": Budget(calls=1301, statements=9),
        "handler": Budget(calls=1355, statements=3),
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


@pytest.fixture(
    scope="module",
    params=[
        pytest.param("sqlite", marks=pytest.mark.extended),
        pytest.param("postgresql", marks=pytest.mark.service("postgresql")),
    ],
)
def database_name(request):
    return request.param


@pytest.fixture(scope="module")
def samples(database_name, tmp_path_factory):
    with own_database(database_name, tmp_path_factory.mktemp("budgets")) as url:
        done = run_program("tests.adapters.app.programs.call_budgets:print_samples", url, _EVENTS)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


@pytest.mark.parametrize("step", ["command", "delivery", "handler"])
def test_each_step_of_an_event_stays_within_its_budget(database_name, samples, step):
    """The steps are ``app.execute``, storing the event's delivery, and a call of its handler."""
    budget = _BUDGETS[database_name][step]
    ranked = sorted(samples[step], key=lambda sample: sample["calls"])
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
