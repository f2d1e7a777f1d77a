"""The suite runner: scheduling, reporting and interruption."""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from pathlib import Path

import attrs
import pytest

from tests.services import command_line
from tests.services.port import Port
from tests.services.redis import Redis
from tests.services.service import Service, ServiceState
from tests.support import servers
from tests.support.script import ROOT, child_environment, command_for
from tests.support.waiting import holds
from tests.tooling.suites import run, select_suites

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
_MARKED_TESTS = """\
from pytest import mark, param
def test_unmarked(): ...
@mark.service("chromium", "pgbouncer", "grpc-python", "remoting-python")
def test_programs(): ...
@mark.service("postgresql")
class TestInherited:
    @mark.service("pgbouncer")
    def test_both(self): ...
@mark.parametrize("broker", ["local", param("kafka", marks=mark.service("kafka"))])
def test_on(broker): ...
@mark.extended
def test_costly(): ...
@mark.slow
def test_long(): ...
"""


@contextmanager
def runner(scripts: dict[str, str], logs: Path, capacity: float) -> Iterator[subprocess.Popen[str]]:
    with subprocess.Popen(
        command_for("tests.tooling.programs.suites:run_commands", scripts, logs, capacity),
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


def folders(*parts: str) -> dict[str, list[str]]:
    return {
        suite.name: [word for word in suite.command if word.startswith("tests")]
        for suite in select_suites(parts)
    }


def test_parts_select_their_folders_and_nothing_else():
    assert folders("kafka", "docs", "orjson", "compat", "kafka") == {
        "kafka": ["tests/adapters/kafka"],
        "docs_examples": ["tests/docs"],
        "other": ["tests/adapters/orjson"],
        "compat": ["tests/compat"],
    }


def test_each_rocketmq_client_runs_in_its_own_environment():
    pythons = {
        suite.name: suite.command[0] for suite in select_suites(["rocketmq", "rocketmq_grpc"])
    }

    assert pythons == {"rocketmq": sys.executable, "rocketmq_grpc": str(servers.grpc_python())}


@pytest.mark.parametrize(
    ("parts", "folder"),
    [
        ([], "tests"),
        (["adapters", "kafka", "orjson"], "tests/adapters"),
        (["sqlalchemy", "timers"], "tests/adapters/sqlalchemy"),
        (["session"], "tests/adapters/sqlalchemy/session"),
    ],
)
def test_each_selected_file_belongs_to_exactly_one_suite(parts, folder):
    def files(words):
        return {file for word in words for file in (ROOT / word).rglob("test_*.py")}

    selected = []
    for suite in select_suites(parts):
        ignored = [word.removeprefix("--ignore=") for word in suite.command if "--ignore" in word]
        for path in folders(*parts)[suite.name]:
            selected += files([path]) - files(ignored)

    assert sorted(selected) == sorted(files([folder]))


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"phase": "serverless"}, "unmarked programs on[local] costly"),
        ({"phase": "server"}, "both on[kafka]"),
        ({"includes_quick": False}, "programs both on[local] on[kafka] costly"),
        ({"includes_slow": True}, "unmarked programs both on[local] on[kafka] costly long"),
    ],
    ids=["serverless", "server", "without quick", "all"],
)
@pytest.mark.extended
def test_the_markers_decide_the_phase_and_group_of_a_test(tmp_path, options, expected):
    (tmp_path / "test_a.py").write_text(_MARKED_TESTS)
    (tmp_path / "pytest.ini").write_text('[pytest]\naddopts = -m "not slow"')
    (suite,) = select_suites(["unit"], **options)
    command = [word for word in suite.command if word != "tests/unit"]

    done = subprocess.run(
        [*command, "-p", "tests.conftest", "-p", "no:cacheprovider", "--collect-only", "-q"],
        cwd=tmp_path,
        env=child_environment(),
        capture_output=True,
        text=True,
        check=True,
    )

    selected = [line for line in done.stdout.splitlines() if line.startswith("test_a.py::")]
    assert [line.rpartition("::test_")[2] for line in selected] == expected.split()


@pytest.mark.service("redis")
def test_installing_a_server_leaves_it_stopped_for_the_serverless_phase(tmp_path, monkeypatch):
    with Port.kept() as port:
        service = Service(Redis(tmp_path, port))
        monkeypatch.setattr(command_line, "services", lambda *_: [service])
        # With every service chosen, the command would also install Chromium.
        monkeypatch.setattr("tests.services.debian.can_install", lambda: False)
        try:
            assert command_line.main(["install"]) == 0
            assert (tmp_path / "data").is_dir()
            assert service.state is ServiceState.DOWN
        finally:
            service.kill()


def test_the_second_phase_keeps_the_logs_of_the_first():
    suites = [*select_suites([], phase="serverless"), *select_suites([], phase="server")]

    assert len({suite.log for suite in suites}) == len(suites)


@pytest.mark.parametrize(
    ("phase", "status", "expected"),
    [
        ("server", pytest.ExitCode.NO_TESTS_COLLECTED, 0),
        ("server", pytest.ExitCode.TESTS_FAILED, 1),
        (None, pytest.ExitCode.NO_TESTS_COLLECTED, 1),
    ],
)
def test_a_suite_may_be_empty_only_in_a_phase(tmp_path, monkeypatch, phase, status, expected):
    monkeypatch.setattr(
        "tests.tooling.suites._record_signals", lambda _: None
    )  # keep pytest's handlers
    (suite,) = select_suites(["unit"], phase=phase)
    exiting = attrs.evolve(suite, command=["sh", "-c", f"exit {status:d}"], log=tmp_path / "log")

    assert run([exiting], capacity=1) == expected


@pytest.mark.parametrize("part", ["kafak", "services"])
@pytest.mark.extended
def test_an_unknown_part_is_rejected_with_the_valid_names(part):
    done = subprocess.run(
        [sys.executable, "-m", "tests.tooling.suites", "kafka", part],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=False,
    )

    assert (done.returncode, done.stdout) == (2, "")
    assert f"unknown part: {part}; choose from: acceptance, adapters, app, " in done.stderr


@pytest.mark.extended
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
@pytest.mark.extended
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
@pytest.mark.extended
def test_a_signal_interrupts_running_suites_and_starts_no_more(tmp_path, send, number):
    def logs():
        return {log.name: log.read_text() for log in tmp_path.iterdir()}

    with runner(dict.fromkeys("abc", _ENDLESS), tmp_path, capacity=2) as process:
        assert holds(lambda: logs() == dict.fromkeys("ab", "running\n"), timedelta(seconds=60))
        send(process.pid, number)

        assert process.wait() == 128 + number
        assert logs() == dict.fromkeys("ab", "running\ninterrupted\n")
