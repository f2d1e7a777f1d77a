"""The log of ``pragmatic-ddd run``, in a process whose logging pytest has not configured."""

import re
import subprocess
import sys

import pytest

from tests.support.script import child_environment

pytestmark = pytest.mark.extended

FACTORIES = "tests.adapters.cli.programs.factories"
# The module pragmatic_ddd_app.runtime.start_log logs the worker's set-up.
ADAPTER_RECORD = "INFO pragmatic_ddd.app.runtime.start_log"


@pytest.fixture
def run_once(tmp_path):
    def run(factory, *options):
        command = [sys.executable, "-m", "pragmatic_ddd_cli", "run", "--once", *options]
        return subprocess.run(
            [*command, "--app", f"{FACTORIES}:{factory}"],
            cwd=tmp_path,
            env=child_environment(),
            capture_output=True,
            text=True,
            timeout=100,
            check=False,
        )

    return run


@pytest.mark.parametrize(
    ("factory", "options", "is_logged"),
    [
        ("configures_logging", [], False),
        ("configures_logging", ["--log-level", "INFO"], True),
        ("configures_the_librarys_logger", [], True),
    ],
    ids=["neither", "option", "logger"],
)
def test_the_option_and_the_librarys_logger_reach_an_adapter(run_once, factory, options, is_logged):
    done = run_once(factory, *options)

    assert done.returncode == 0, done.stderr
    assert (ADAPTER_RECORD in done.stderr) is is_logged


def test_a_traceback_is_indented_below_its_log_record(run_once):
    done = run_once("logs_at_exit", "--log-level", "error")

    assert done.returncode == 0, done.stderr
    first, *others = done.stderr.splitlines()
    assert re.fullmatch(
        r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}Z ERROR shop: it failed\\nin two lines", first
    )
    assert others[0] == "    Traceback (most recent call last):"
    assert others[-2:] == ["    ZeroDivisionError: a bug", "    in two lines"]
    assert all(line.startswith("    ") for line in others)


def test_the_level_also_applies_to_the_applications_loggers(run_once):
    done = run_once("logs_at_exit", "--log-level", "DEBUG")

    assert done.returncode == 0, done.stderr
    assert "DEBUG shop: a detail" in done.stderr
