"""Forks, signals and interpreter exit, each tested in a subprocess."""

import subprocess

import pytest

from tests.support.script import needs_fork, run_program

pytestmark = pytest.mark.extended

_PROGRAMS = "tests.unit.application.outbox.programs.processes"

_TIMEOUT_SECONDS = 40


def run(program: str, *arguments: object, timeout: float = 20) -> subprocess.CompletedProcess[str]:
    """Run a program. Shorten ``timeout`` only if the shutdown is expected to time out."""
    return run_program(
        program, *arguments, timeout_seconds=_TIMEOUT_SECONDS, variables={"TIMEOUT": str(timeout)}
    )


_ENDS_BEFORE_A_CALL = "eager publisher is shutting down, but a call"


def assert_ends_well(done: subprocess.CompletedProcess[str], *, printing: str = "") -> None:
    assert done.returncode == 0, done.stderr
    assert done.stderr == ""
    assert done.stdout.strip() == printing


@needs_fork
def test_a_forked_child_pushes_and_shuts_down_though_the_parent_held_every_lock() -> None:
    done = run(f"{_PROGRAMS}:fork_with_every_lock_held")

    assert_ends_well(done, printing="children: [0]")


@needs_fork
def test_a_forked_child_does_not_send_the_queue_of_its_parent() -> None:
    done = run(f"{_PROGRAMS}:fork_with_a_queued_message")

    assert_ends_well(done, printing="children: [0]")


def test_interpreter_exit_sends_queued_messages() -> None:
    done = run(f"{_PROGRAMS}:exit_with_queued_messages")

    assert_ends_well(done, printing="200 0")


def test_interpreter_exit_is_bounded_while_a_publish_hangs() -> None:
    done = run(f"{_PROGRAMS}:exit_while_a_publish_hangs", timeout=0.05)

    assert done.returncode == 0
    assert _ENDS_BEFORE_A_CALL in done.stderr
    assert done.stdout.strip() == "[0, 0, 0]", "the queued rows were given back"


def test_interpreter_exit_stops_a_relay_and_releases_its_claims() -> None:
    done = run(f"{_PROGRAMS}:exit_while_a_relay_sends")

    assert_ends_well(done, printing="2 [0, 0, 0]")


def test_shutdown_from_a_signal_handler_while_the_main_thread_announces() -> None:
    done = run(f"{_PROGRAMS}:signal_while_announcing", timeout=0.05)

    assert done.returncode == 0, done.stderr
    assert all(_ENDS_BEFORE_A_CALL in line for line in done.stderr.splitlines()), done.stderr


def test_shutdown_from_a_signal_handler_while_the_main_thread_waits() -> None:
    done = run(f"{_PROGRAMS}:signal_while_waiting")

    assert_ends_well(done)


@pytest.mark.parametrize("call", ["relay.stop()", "relay.shutdown()"])
def test_a_signal_handler_stops_a_relay_that_runs_in_the_main_thread(call: str) -> None:
    done = run(f"{_PROGRAMS}:signal_a_relay", call)

    assert_ends_well(done)
