"""The durable part reports each kind of violation, in a journal and with a bug in the library."""

import json
import subprocess
import sys

import pytest

from tests.acceptance.faults.durable.verdict import VIOLATIONS, Call, Entry, judge
from tests.acceptance.faults.rules import broken_rules
from tests.script import ROOT, child_environment

FIRST, SECOND, OTHER = Call("single", 0, 1), Call("single", 0, 2), Call("single", 1, 1)
DEPENDENT, DELAYED = Call("dependent", 0, 1), Call("delayed", 0, 1)
CORRECT = (FIRST, SECOND, OTHER, DEPENDENT, DELAYED)

_PROGRAM = """
import runpy, secrets
from pragmatic_ddd_sqlalchemy.deliveries import appending
from pragmatic_ddd_sqlalchemy.deliveries.store import SqlAlchemyDeliveryStore as Store
from tests.acceptance.faults.durable import part
part._PATIENCE_SECONDS = 30
{bug}
runpy.run_module("tests.acceptance.faults.durable", run_name="__main__")
"""
_BUGS = {
    "lost": """
store_and_claim = Store.store_and_claim
Store.store_and_claim = lambda self, events, requests: store_and_claim(
    self, [event for event in events if event.message.aggregate_id != "3"], requests
)
""",
    "applied_twice": """
from pragmatic_ddd.application.durable.processing import _Attempt
finish = _Attempt._finish
_Attempt._finish = lambda self, batch, is_marked: finish(self, batch, is_marked=False)
Store.complete_in = lambda *_: None
Store.complete = lambda self, all: self._write(lambda it, _: self._queues.complete(it, all))
""",
    "overtaken": "appending._queue_key = lambda *_: secrets.token_hex(16)",
    "blocked_others": "appending._queue_key = lambda group, one, message: one.subscriber",
}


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
    journal = [Entry(one, age) for one in calls]

    figures = judge(journal, expected=set(CORRECT), optional=set(), overdue=overdue)

    assert figures == {name: int(name == violation) for name in VIOLATIONS}
    expected = [f"durable.{violation} is 1, not 0"] if violation else []
    assert broken_rules({"durable": figures}) == expected


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize("violation", _BUGS)
def test_a_run_detects_a_bug_in_the_library(violation, tmp_path) -> None:
    arguments = [f"--folder={tmp_path}", "kill_after_single_commit-sqlite-sync-local"]

    done = subprocess.run(
        [sys.executable, "-c", _PROGRAM.format(bug=_BUGS[violation]), *arguments],
        cwd=ROOT,
        env=child_environment(),
        stdout=subprocess.PIPE,
        check=False,
    )

    assert done.returncode == 1
    assert json.loads(done.stdout)[violation] > 0
