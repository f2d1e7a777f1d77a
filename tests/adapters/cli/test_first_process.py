"""As a container's PID 1, to which Linux delivers only handled signals, a worker obeys SIGTERM."""

import contextlib
import os
import shutil
import signal
import sqlite3
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.script import child_environment
from tests.support.waiting import eventually

pytestmark = pytest.mark.extended

UNSHARE = ["unshare", "--user", "--map-root-user", "--pid", "--fork", "--kill-child"]
ENDED_BY_SIGTERM = 128 + signal.SIGTERM


@pytest.fixture(scope="module", autouse=True)
def _needs_namespaces():
    if shutil.which("unshare") is None or not Path(children_file(os.getpid())).exists():
        pytest.skip("needs unshare and Linux's /proc")
    if subprocess.run([*UNSHARE, "true"], capture_output=True, check=False).returncode:
        pytest.skip("this user may not create a PID namespace")


def children_file(process_id):
    return f"/proc/{process_id}/task/{process_id}/children"


@contextlib.contextmanager
def container(factory, stage, folder):
    """Yield the container and its worker's id outside it, once the worker has reached a stage."""
    app = f"tests.adapters.cli.programs.container_worker:{factory}"
    command = [*UNSHARE, sys.executable, "-m", "pragmatic_ddd_cli", "run", "--app", app]
    log = folder / "log"
    with (
        log.open("w") as output,
        subprocess.Popen(
            command, cwd=folder, env=child_environment(), stdout=output, stderr=output
        ) as process,
    ):
        try:
            eventually(lambda: f"{stage} as 1\n" in log.read_text(), log.read_text, seconds=60)
            yield process, int(Path(children_file(process.pid)).read_text())
        finally:
            process.kill()


def test_sigterm_ends_a_worker_that_is_still_loading(tmp_path):
    with container("slow_app", "loading", tmp_path) as (process, worker_id):
        os.kill(worker_id, signal.SIGTERM)

        assert process.wait(20) == ENDED_BY_SIGTERM
    # A process that the import forks inherits the handler, but must still die of the signal.
    assert f"child ended with {-signal.SIGTERM}\n" in (tmp_path / "log").read_text()


def test_the_first_sigterm_waits_for_a_handler_and_the_second_does_not(tmp_path):
    def is_shutting_down():
        # The shutdown records itself in the claims, so that they do not count as crashes.
        return read_claims(tmp_path) != claims

    with container("busy_app", "handling", tmp_path) as (process, worker_id):
        claims = read_claims(tmp_path)
        os.kill(worker_id, signal.SIGTERM)
        eventually(is_shutting_down)
        assert process.poll() is None

        os.kill(worker_id, signal.SIGTERM)

        assert process.wait(20) == ENDED_BY_SIGTERM
    assert f"child has {signal.SIG_DFL!r}" in (tmp_path / "log").read_text()


def read_claims(folder):
    with contextlib.closing(sqlite3.connect(folder / "shop.db")) as connection:
        return connection.execute("SELECT claim_token FROM durable_queue").fetchall()
