"""Only the installed script exempts its imports from garbage collection."""

import gc
import os
import subprocess
import sys
from pathlib import Path

import pytest

from pragmatic_ddd_cli import main
from tests.support.script import ROOT

APP = "tests.adapters.cli.programs.collected_worker:create_app"


def test_main_leaves_the_garbage_collector_of_its_caller_alone(capsys):
    callers_object = ["created before the command"]

    assert main(["--help"]) == 0

    assert "status" in capsys.readouterr().out
    assert gc.isenabled()
    # A frozen object is not among those that the collector examines.
    assert any(examined is callers_object for examined in gc.get_objects())


@pytest.mark.extended
def test_a_worker_collects_the_applications_objects_and_flushes_its_files_and_logs(tmp_path):
    script = Path(sys.executable).with_name("pragmatic-ddd")
    # Without tests/startup, which would freeze objects itself.
    folders = os.pathsep.join([str(ROOT), str(ROOT / "adapters")])

    worker = subprocess.run(
        [script, "run", "--once", "--app", APP],
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": folders},
        capture_output=True,
        text=True,
        check=False,
    )

    assert worker.returncode == 0, worker.stderr
    assert (tmp_path / "report.txt").read_text() == "enabled=True collected=True frozen=True"
    assert (tmp_path / "shop.log").read_text() == "buffered\n"
