"""A signal handler may shut down what the main thread is just using; each in a process of its own.

It runs in the main thread, between any two steps of Python code: also while that holds a lock.
"""

import pytest

from tests.support.script import run_program

_PROGRAMS = "tests.adapters.rocketmq.programs.process_signals"

pytestmark = pytest.mark.service("rocketmq")


def test_signal_handler_can_shut_down_during_start() -> None:
    """The start asks a name server that never answers, for 3 s."""
    result = run_program(f"{_PROGRAMS}:shut_down_during_a_slow_start")

    assert result.returncode == 0, result.stderr
    assert result.stdout.split() == ["RocketMqStartError"]


def test_shutdown_during_start_disconnects() -> None:
    result = run_program(f"{_PROGRAMS}:shut_down_after_connecting")

    assert result.returncode == 0, result.stderr
    assert result.stdout.split() == ["InfrastructureError", "0"]


def test_signal_handler_can_shut_down_during_publish() -> None:
    """At any step: each round is interrupted a little later than the one before."""
    result = run_program(f"{_PROGRAMS}:shut_down_during_publish")

    assert result.returncode == 0, result.stderr
    assert result.stdout.split() == ["done"]


@pytest.mark.parametrize("step", ["with the lock held", "before the hand-over"])
def test_a_signal_handler_may_interrupt_a_send_at_any_point(step: str) -> None:
    result = run_program(f"{_PROGRAMS}:close_during_a_send", step)

    assert result.returncode == 0, result.stderr
    assert result.stdout.split() == ["NotSentError"]
