"""``RelayService`` in a script: its signals, exit codes and lifecycles."""

import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from pragmatic_ddd.application.outbox import RelayService
from tests.support.outbox_builders import eventually
from tests.support.script import ROOT, child_environment, command_for

pytestmark = pytest.mark.extended

_TIMEOUT_SECONDS = 40
_SCRIPT = "tests.unit.application.outbox.relay.programs.relay_script:main"


class Process:
    """A relay process, and what it has said so far."""

    def __init__(self, factory: str, command: str, folder: Path) -> None:
        self._out, self._err = folder / "stdout", folder / "stderr"
        self.gate = folder / "gate"
        with self._out.open("wb") as out, self._err.open("wb") as err:
            self._process = subprocess.Popen(
                command_for(_SCRIPT, factory, command),
                cwd=ROOT,
                env=child_environment(GATE=str(self.gate)),
                stdout=out,
                stderr=err,
            )

    def said(self) -> list[str]:
        return self._out.read_text().splitlines()

    def logged(self) -> str:
        return self._err.read_text()

    def says(self, line: str) -> None:
        eventually(
            lambda: line in self.said() or self._process.poll() is not None,
            seconds=_TIMEOUT_SECONDS,
        )
        assert line in self.said(), self.logged()

    def signal(self, number: int) -> None:
        self._process.send_signal(number)

    def exit_code(self) -> int:
        return self._process.wait(_TIMEOUT_SECONDS)

    def kill(self) -> None:
        self._process.kill()
        self._process.wait()


class Start:
    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self.started: list[Process] = []

    def __call__(self, factory: str, command: str = "run") -> Process:
        folder = self._folder / str(len(self.started))
        folder.mkdir()
        self.started.append(Process(factory, command, folder))
        return self.started[-1]


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    start = Start(tmp_path)
    yield start
    for process in start.started:
        process.kill()


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_a_signal_finishes_the_in_flight_send_and_releases_the_rest(
    start: Start, number: int
) -> None:
    process = start("slow")
    process.says("publishing m0")

    process.signal(number)
    eventually(lambda: signal.Signals(number).name in process.logged())
    process.gate.touch()

    assert process.exit_code() == 0
    assert process.said() == [
        "start a",
        "start b",
        "publishing m0",
        "published m0",
        "released 1",
        "shutdown b",
        "shutdown a",
    ]


def test_a_signal_interrupts_the_sleep(start: Start) -> None:
    process = start("idle")
    process.says("ready")

    process.signal(signal.SIGTERM)

    assert process.exit_code() == 0
    assert process.said() == ["ready", "shutdown a"]


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_a_second_signal_exits_immediately(start: Start, number: int) -> None:
    process = start("slow")
    process.says("publishing m0")
    process.signal(signal.SIGTERM)
    eventually(lambda: "SIGTERM" in process.logged())

    process.signal(number)

    assert process.exit_code() == 128 + number
    assert "published m0" not in process.said()


def test_once_runs_until_nothing_is_due(start: Start) -> None:
    process = start("with_lifecycles", "once")

    assert process.exit_code() == 0
    assert process.said() == [
        "start a",
        "start b",
        *[f"{what} m{number}" for number in range(3) for what in ("publishing", "published")],
        "shutdown b",
        "shutdown a",
    ]


def test_once_fails_if_a_due_message_cannot_be_sent(start: Start) -> None:
    process = start("broker_down", "once")

    assert process.exit_code() == 1
    assert "the broker is unavailable: due messages stay in the outbox" in process.logged()


def test_once_applies_retention_and_reports_a_partial_outage(start: Start) -> None:
    process = start("one_broker_down_and_no_retention", "once")

    assert process.exit_code() == 1
    assert process.said() == ["start a", "rows: ['m0']"]


def test_once_reports_a_database_outage_in_one_line(start: Start) -> None:
    process = start("database_down", "once")

    assert process.exit_code() == 1
    (line,) = process.logged().splitlines()
    assert "the relay process failed: no such table: outbox HINT: xxx" in line
    assert line.endswith("x…")
    assert len(line) < 1200


def test_once_does_not_loop_if_no_send_fits_in_the_lease(
    start: Start,
) -> None:
    process = start("never_in_time", "once")

    assert process.exit_code() == 1
    assert process.said() == ["released 2"]
    assert "2 messages are due and cannot be sent" in process.logged()


def test_a_failed_start_is_logged_and_started_lifecycles_are_shut_down(start: Start) -> None:
    process = start("cannot_start")

    assert process.exit_code() == 1
    assert process.said() == ["start a", "start b", "shutdown a"]
    logged = process.logged()
    assert f"ERROR {RelayService.__module__}: the relay process failed\n" in logged
    assert "\nTraceback (most recent call last):\n" in logged
    assert "\nRuntimeError: b cannot start\n" in logged


def test_a_failed_shutdown_does_not_skip_the_other_lifecycles(start: Start) -> None:
    process = start("cannot_shut_down", "once")

    assert process.exit_code() == 1
    assert process.said()[-2:] == ["shutdown b", "shutdown a"]
    assert "RuntimeError: b cannot end" in process.logged()


def test_a_known_shutdown_error_is_logged_in_one_line(start: Start) -> None:
    process = start("known_shutdown_error", "once")

    assert process.exit_code() == 1
    assert process.logged().splitlines()[-1].endswith("could not be shut down: a cannot end")
    assert "Traceback" not in process.logged()


def test_the_process_exits_with_a_failure_code(start: Start) -> None:
    process = start("exits_during_shutdown", "once")

    assert process.exit_code() == 1
    assert "could not be shut down" in process.logged()
