"""The suite runner: scheduling, reporting and interruption."""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from pathlib import Path

import pytest

from tests.script import ROOT, child_environment
from tests.services.process import holds

_RUN = """\
import signal
import sys
from pathlib import Path
from tests.suites import Suite, run

signal.signal(signal.SIGHUP, signal.SIG_DFL)  # the tests may run under nohup
scripts, logs, capacity = eval(sys.argv[1])
suites = [Suite(name, [sys.executable, "-c", scripts[name]], Path(logs, name)) for name in scripts]
sys.exit(run(suites, capacity=capacity))
"""
_ENDLESS = """\
import time
try:
    print("running")
    # Short sleeps: a signal that arrives just before a sleep is handled only after it.
    for _ in range(6000):
        time.sleep(0.1)
except KeyboardInterrupt:
    print("interrupted")
"""


@contextmanager
def runner(scripts: dict[str, str], logs: Path, capacity: float) -> Iterator[subprocess.Popen[str]]:
    with subprocess.Popen(
        [sys.executable, "-c", _RUN, repr((scripts, str(logs), capacity))],
        cwd=ROOT,
        env=child_environment(),
        stdout=subprocess.PIPE,
        text=True,
        start_new_session=True,
    ) as process:
        try:
            yield process
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


def test_suites_run_concurrently_and_report_their_last_line(tmp_path):
    pipe = str(tmp_path / "pipe")
    os.mkfifo(pipe)  # opening one end blocks until the other is opened
    scripts = {
        "one": f"print('detail'); print(open({pipe!r}).read())",
        "two": f"print(open({pipe!r}, 'w').write('met'))",
    }

    with runner(scripts, tmp_path, capacity=2) as process:
        printed, _ = process.communicate()

    assert process.returncode == 0
    results = sorted(line.split() for line in printed.splitlines())
    assert results == [["one", "ok", "met"], ["two", "ok", "3"]]


@pytest.mark.parametrize("failing", ["one", "two"])
def test_a_failed_suite_fails_the_run_and_the_others_still_run(tmp_path, failing):
    scripts = dict.fromkeys(("one", "two"), "print('done')")
    scripts[failing] = "print('traceback'); raise SystemExit('FAILED tests/a.py::test_a')"

    with runner(scripts, tmp_path, capacity=0.5) as process:
        printed, _ = process.communicate()

    assert process.returncode == 1
    assert "ok  done" in printed
    assert "traceback" in printed
    assert printed.endswith(f"Failed suite: {failing}\n  FAILED tests/a.py::test_a\n")


@pytest.mark.parametrize(
    ("send", "number"),
    [(os.killpg, signal.SIGINT), (os.kill, signal.SIGTERM), (os.kill, signal.SIGHUP)],
    ids=["Ctrl-C", "SIGTERM", "SIGHUP"],
)
def test_a_signal_interrupts_running_suites_and_starts_no_more(tmp_path, send, number):
    def logs():
        return {log.name: log.read_text() for log in tmp_path.iterdir()}

    with runner(dict.fromkeys("abc", _ENDLESS), tmp_path, capacity=2) as process:
        assert holds(lambda: logs() == dict.fromkeys("ab", "running\n"), timedelta(seconds=60))
        send(process.pid, number)

        assert process.wait() == 128 + number
        assert logs() == dict.fromkeys("ab", "running\ninterrupted\n")
