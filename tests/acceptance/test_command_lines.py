"""The acceptance programs reject unknown arguments instead of ignoring them."""

import runpy
import subprocess
import sys

import pytest

from tests.acceptance.guards.guard import Guard
from tests.support.script import ROOT, child_environment

_PROGRAMS = ("cdc", "e2e", "faults", "guards", "once", "soak")
_TIMEOUT_SECONDS = 40


def started(program: str, *arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", f"tests.acceptance.{program}", *arguments],
        cwd=ROOT,
        env=child_environment(),
        capture_output=True,
        text=True,
        timeout=_TIMEOUT_SECONDS,
        check=False,
    )


@pytest.mark.parametrize("arguments", [["typo"], ["--typo"]])
@pytest.mark.parametrize("program", _PROGRAMS)
def test_an_unknown_argument_is_rejected(program, arguments, monkeypatch, capsys) -> None:
    monkeypatch.setattr(sys, "argv", [program, *arguments])

    with pytest.raises(SystemExit) as raised:
        runpy.run_module(f"tests.acceptance.{program}", run_name="__main__")

    printed = capsys.readouterr()
    assert (raised.value.code, printed.out) == (2, "")
    assert "typo" in printed.err


@pytest.mark.parametrize("program", _PROGRAMS)
@pytest.mark.extended
def test_help_is_printed_and_nothing_is_run(program: str) -> None:
    done = started(program, "--help")

    assert (done.returncode, done.stderr) == (0, "")
    assert done.stdout.startswith(f"usage: python -m tests.acceptance.{program}")


@pytest.mark.extended
def test_an_unknown_guard_is_rejected_with_the_list_of_guards() -> None:
    first = Guard.all()[0]

    done = started("guards", first.promise, "no such guard")

    assert done.returncode == 2
    assert "no guard is called 'no such guard'" in done.stderr
    assert all(guard.guard in done.stderr for guard in Guard.all())
