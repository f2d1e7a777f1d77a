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
# Without tests/startup, which would freeze objects itself.
SOURCE_FOLDERS = os.pathsep.join([str(ROOT), str(ROOT / "adapters")])


def test_main_leaves_the_garbage_collector_of_its_caller_alone(capsys):
    callers_object = ["created before the command"]

    assert main(["--help"]) == 0

    assert "status" in capsys.readouterr().out
    assert gc.isenabled()
    # A frozen object is not among those that the collector examines.
    assert any(examined is callers_object for examined in gc.get_objects())


@pytest.mark.extended
def test_a_command_without_an_application_exits_with_its_imports_frozen():
    output = subprocess.check_output(
        [sys.executable, "-m", "tests.adapters.cli.programs.frozen_at_exit", "--help"],
        env={**os.environ, "PYTHONPATH": SOURCE_FOLDERS},
        text=True,
        timeout=120,
    )

    assert int(output.splitlines()[-1]) > 10_000


@pytest.mark.extended
def test_the_version_is_printed_without_importing_the_commands(capsys):
    done = subprocess.run(
        [sys.executable, "-X", "importtime", "-m", "pragmatic_ddd_cli", "--version"],
        env={**os.environ, "PYTHONPATH": SOURCE_FOLDERS},
        capture_output=True,
        text=True,
        timeout=120,
        check=True,
    )

    assert main(["--version"]) == 0
    assert done.stdout == capsys.readouterr().out
    assert "pragmatic_ddd_cli.entry_point" in done.stderr
    assert "sqlalchemy" not in done.stderr


@pytest.mark.extended
@pytest.mark.parametrize(
    ("command", "handler_text"),
    [(["run"], " handled"), (["run", "--once"], " handled"), (["status"], "")],
    ids=["worker-after-sigterm", "single-run", "status"],
)
def test_the_script_collects_the_applications_objects_and_closes_its_files_and_logs(
    tmp_path, command, handler_text
):
    script = Path(sys.executable).with_name("pragmatic-ddd")

    done = subprocess.run(
        [script, *command, "--app", APP],
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": SOURCE_FOLDERS},
        capture_output=True,
        text=True,
        check=False,
        timeout=120,
    )

    assert done.returncode == 0, done.stderr
    report = (tmp_path / "report.txt").read_text()
    assert report == f"enabled=True collected=True frozen=True{handler_text}"
    assert (tmp_path / "shop.log").read_text() == "buffered\n"
    assert list(tmp_path.glob("*.pem")) == []
