"""``--app`` names an async factory or a context manager."""

import json
import subprocess
import sys
from pathlib import Path

import pytest
import sqlalchemy as sa

from pragmatic_ddd_cli import main
from tests.support.databases import EVERY_DATABASE, own_database
from tests.support.script import child_environment

SERVICE = "tests.adapters.cli.lifespan_service"
DRIVERS = {
    "sqlite": "sqlite+aiosqlite",
    "postgresql": "postgresql+asyncpg",
    "mariadb": "mysql+asyncmy",
}


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr("pragmatic_ddd_cli.run.set_up_logging", lambda _: None)


def run(command, factory):
    return main([*command.split(), "--app", f"{SERVICE}:{factory}"])


def steps():
    return Path("steps").read_text().split()


@pytest.mark.extended
def test_a_signal_lets_the_job_finish_before_the_clean_up():
    done = subprocess.run(
        [sys.executable, "-m", "pragmatic_ddd_cli", "run", "--app", f"{SERVICE}:worker"],
        env=child_environment(STOP_IN_JOB="1"),
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )

    assert done.returncode == 0, done.stderr
    assert steps() == ["up", "job", "down"]


@pytest.mark.parametrize("database_name", EVERY_DATABASE)
def test_run_once_calls_handlers_on_the_loop_of_the_lifespan(database_name, tmp_path, monkeypatch):
    with own_database(database_name, tmp_path) as url:
        async_url = sa.make_url(url).set(drivername=DRIVERS[database_name])
        monkeypatch.setenv("LIFESPAN_URL", async_url.render_as_string(hide_password=False))

        assert run("run --once", "worker") == 0
        assert steps() == ["up", "job", "down"]


@pytest.mark.parametrize("factory", ["create", "worker", "sync_worker", "instance"])
def test_other_commands_run_no_job_and_keep_their_output_clean(factory, capsys):
    assert run("doctor --json", factory) == 0

    assert json.loads(capsys.readouterr().out)["ok"]
    assert steps() == (["up"] if factory == "create" else ["up", "down"])


@pytest.mark.parametrize("factory", ["worker", "sync_worker"])
@pytest.mark.parametrize("command", ["show unknown", "run --subscriber unknown"])
def test_the_clean_up_follows_a_failed_command(command, factory):
    assert run(command, factory) != 0
    assert steps() == ["up", "down"]


@pytest.mark.parametrize("command", ["status", "run"])
@pytest.mark.parametrize(
    ("factory", "message"),
    [
        ("started", "has started the application"),
        ("empty", "must return an Application or yield one, got None"),
        ("failing", "the start-up code raised LookupError: no plugin"),
        ("undecorated", "decorate it with @contextlib.contextmanager"),
    ],
)
def test_an_unusable_lifespan_is_a_usage_error(command, factory, message, capsys):
    assert run(command, factory) == 2
    assert message in capsys.readouterr().err


def test_a_failed_clean_up_fails_the_command(capsys):
    assert run("status", "failing_clean_up") == 1
    assert "cannot close" in capsys.readouterr().err
