"""Forks, and the end of a process; each in a process of its own."""

import pytest

from tests.support.script import needs_fork, run_program
from tests.support.shops.rocketmq_grpc import a_group, a_topic

_PROGRAMS = "tests.adapters.rocketmq_grpc.programs.process"

pytestmark = pytest.mark.service("rocketmq-grpc")


@needs_fork
def test_manager_started_before_a_fork_fails_in_the_child() -> None:
    result = run_program(f"{_PROGRAMS}:fork_after_start", a_topic())

    assert result.returncode == 0, result.stderr
    assert result.stdout.splitlines() == [
        "child True True",
        "many ['BrokerUnavailableError']",
        "parent True",
    ]


@needs_fork
def test_new_manager_in_a_forked_child_fails_with_advice() -> None:
    """It would wait for ever: the thread of all clients is the parent's."""
    result = run_program(f"{_PROGRAMS}:start_another_in_a_forked_child", a_topic())

    assert result.returncode == 0, result.stderr
    assert result.stdout.split() == ["True"]


@needs_fork
def test_direct_use_of_the_client_before_a_fork_is_detected() -> None:
    result = run_program(f"{_PROGRAMS}:fork_after_direct_use", a_topic())

    assert result.stdout.split() == ["refused"], result.stderr


@needs_fork
def test_manager_created_before_a_fork_starts_in_the_child() -> None:
    result = run_program(f"{_PROGRAMS}:fork_before_start", a_topic())

    assert result.returncode == 0, result.stderr
    assert result.stdout.splitlines() == ["child True", "parent True"]


@needs_fork
def test_process_with_a_running_client_can_fork() -> None:
    """A worker that has nothing to do with RocketMQ: gRPC's own preparations would end it."""
    result = run_program(f"{_PROGRAMS}:fork_repeatedly", a_topic())

    assert result.stdout.strip() == "{0: 30}", result.stderr


@pytest.mark.parametrize(
    ("ending", "status"),
    [("end of main", 0), ("sys.exit", 3), ("exception", 1)],
)
def test_process_exits_without_a_shutdown(ending: str, status: int) -> None:
    topic, group = a_topic(), a_group()
    result = run_program(f"{_PROGRAMS}:end_without_shutdown", topic, group, ending)

    assert result.stdout.split() == ["handled"], result.stderr
    assert result.returncode == status, result.stderr


def test_signal_handler_can_shut_down_during_publish() -> None:
    """At any step: each round is interrupted a little later than the one before."""
    result = run_program(f"{_PROGRAMS}:shut_down_during_publish", a_topic(), timeout_seconds=120)

    assert result.returncode == 0, result.stderr
    assert result.stdout.split() == ["done"]
