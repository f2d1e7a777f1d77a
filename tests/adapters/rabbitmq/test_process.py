"""Forked children, signals, and the end of a process that is not shut down."""

import signal

import pytest

from tests.adapters.rabbitmq.space import Space
from tests.support.script import needs_fork, run_program
from tests.support.shops.events import OrderPaid
from tests.support.shops.rabbitmq import an_event_manager
from tests.support.waiting import eventually

_PROGRAMS = "tests.adapters.rabbitmq.programs.process"


pytestmark = pytest.mark.service("rabbitmq")


def run(space: Space, program: str) -> str:
    done = run_program(program, variables={"EXCHANGE": space.exchange, "GROUP": space.group})
    assert done.returncode == 0, done.stderr
    return done.stdout


@needs_fork
def test_a_forked_child_is_rejected_and_the_parent_continues(space: Space) -> None:
    space.keep_everything()

    run(space, f"{_PROGRAMS}:publish_in_forked_children")

    assert space.client.ready(space.everything) == 23


def test_the_publisher_is_usable_after_ctrl_c_during_a_send(space: Space) -> None:
    space.keep_everything()

    run(space, f"{_PROGRAMS}:interrupt_sends")


def test_a_signal_handler_may_shut_down_during_a_send(space: Space) -> None:
    space.keep_everything()

    run(space, f"{_PROGRAMS}:shut_down_during_sends")


def test_the_events_of_a_killed_process_are_redelivered_in_order(
    space: Space,
) -> None:
    handled: list[int] = []
    done = run_program(
        f"{_PROGRAMS}:die_on_the_second_event",
        variables={"EXCHANGE": space.exchange, "GROUP": space.group},
    )
    assert done.returncode == -signal.SIGKILL, done.stderr
    assert done.stdout.split() == ["1", "2"]

    next_one = an_event_manager(space.exchange, consumer_group=space.group)
    next_one.register_subscriber("stock", OrderPaid, lambda event: handled.append(event.total))
    with next_one:
        eventually(lambda: 3 in handled, lambda: handled)

    assert handled[-2:] == [2, 3]  # and 1 before them, if its acknowledgement had not left


def test_a_process_exits_without_a_shutdown(space: Space) -> None:
    space.keep_everything()

    out = run(space, f"{_PROGRAMS}:exit_without_shutdown")

    assert out == "ends\n"
