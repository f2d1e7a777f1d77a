"""The command of the guide restarts a real worker, and only when the code changes."""

import contextlib
import os
import re
import shlex
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.script import ROOT, child_environment
from tests.support.waiting import wait_for

_PATIENCE_SECONDS = 60
_SHOP = (Path(__file__).parent / "programs" / "greeter.py").read_text()


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_the_worker_stops_cleanly_and_survives_a_syntax_error(tmp_path):
    guide = (ROOT / "docs" / "how-to" / "workers.md").read_text(encoding="utf-8")
    (command,) = re.findall(r"^\$ (watchfiles .*)$", guide, re.MULTILINE)
    source = tmp_path / "shop.py"
    source.write_text(_SHOP.replace("GREETING", "first version"))
    log = tmp_path / "worker.log"

    def wait_for_output(text):
        wait_for(lambda: text in log.read_text(), _PATIENCE_SECONDS, text)

    with _running(command, log):
        wait_for_output("first version")
        source.write_text("def broken(")
        wait_for_output("SyntaxError")
        source.write_text(_SHOP.replace("GREETING", "second version"))
        wait_for_output("second version")

    before_the_error = log.read_text().partition("SyntaxError")[0]
    assert before_the_error.count("application started") == 1
    assert "outbox relay has stopped" in before_the_error


@contextlib.contextmanager
def _running(command, log):
    path = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])
    with log.open("w") as output:
        watcher = subprocess.Popen(
            shlex.split(command),
            cwd=log.parent,
            env=child_environment(PATH=path),
            stdout=output,
            stderr=output,
            start_new_session=True,
        )
    try:
        yield
    finally:
        os.killpg(watcher.pid, signal.SIGKILL)  # with its worker
        watcher.wait()
