"""How a process ends that has used the native client: soon, and with its own exit status."""

import pytest

from tests.services.admin import create_topic
from tests.support.script import run_program
from tests.support.shops.rocketmq import unique

_PROGRAMS = "tests.adapters.rocketmq.programs.process"

pytestmark = pytest.mark.service("rocketmq")

_STATUSES = {"end of main": 0, "sys.exit": 3, "exception": 1, "text": 1, "SIGTERM": 7, "Ctrl-C": -2}


@pytest.mark.parametrize("client", ["producer", pytest.param("consumer", marks=pytest.mark.slow)])
@pytest.mark.parametrize("ending", _STATUSES)
def test_a_process_ends_without_a_shutdown(client: str, ending: str) -> None:
    result = run_program(f"{_PROGRAMS}:end_without_shutdown", client, ending)

    assert result.returncode == _STATUSES[ending], result.stderr
    assert result.stdout.startswith("sent")


def test_a_process_ends_while_threads_are_sending() -> None:
    result = run_program(f"{_PROGRAMS}:exit_while_sending")

    assert result.returncode == 4, result.stderr


def test_a_process_ends_while_a_first_send_hangs() -> None:
    result = run_program(f"{_PROGRAMS}:exit_while_a_send_hangs", timeout_seconds=20)

    assert result.returncode == 5, result.stderr


@pytest.mark.parametrize("ending", ["sys.exit(5)", "os._exit(5)"])
def test_exit_of_a_forked_child_does_not_affect_the_parent(ending: str) -> None:
    """A child shares the parent's epoll; its destructors would unhook the parent's threads."""
    result = run_program(f"{_PROGRAMS}:exit_in_a_forked_child", ending)

    assert result.returncode == 0, result.stderr


def test_forked_child_cannot_use_the_native_client() -> None:
    result = run_program(f"{_PROGRAMS}:use_the_client_in_a_forked_child")

    assert result.returncode == 0, result.stderr
    lines = result.stdout.splitlines()
    assert lines[0] == "sent"
    assert [line.split()[0] for line in lines[1:]] == [
        "NotSentError",
        "RocketMqStartError",
        "BrokerUnavailableError",
        "BrokerUnavailableError",
        "RocketMqStartError",
        "RocketMqStartError",
        "closed",
        "True",
    ]
    assert "start it in the worker" in lines[1]
    assert "Start it in the worker" in lines[2]


def test_forked_child_can_start_an_unstarted_manager() -> None:
    result = run_program(f"{_PROGRAMS}:start_in_a_forked_child")

    assert result.returncode == 0, result.stderr
    assert result.stdout == "True\n"


def test_leave_process_flushes_and_keeps_the_exit_status() -> None:
    result = run_program(f"{_PROGRAMS}:leave_after_shutdown")

    assert result.returncode == 9, result.stderr
    assert "unfinished line" in result.stdout


def test_leave_process_works_without_a_client() -> None:
    result = run_program(f"{_PROGRAMS}:leave_without_a_client")

    assert result.returncode == 0, result.stderr


def test_process_exits_even_if_libc_cannot_keep_the_status() -> None:
    result = run_program(f"{_PROGRAMS}:exit_without_on_exit")

    assert result.returncode == 1
    assert "leave_process(status)" in result.stderr


def test_process_exits_normally_under_load() -> None:
    """Native sends and handlers are still running while the interpreter shuts down."""
    topic = unique("ends")
    create_topic(topic)

    for _ in range(3):
        result = run_program(f"{_PROGRAMS}:exit_under_load", topic)
        assert result.returncode == 8, result.stderr[-3000:]
