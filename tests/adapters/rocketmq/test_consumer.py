"""The native consumer's own guards. ``test_native_contract`` covers its handling of events."""

from collections.abc import Mapping

import attrs
import pytest

from pragmatic_ddd_rocketmq import RocketMqStartError
from pragmatic_ddd_rocketmq.consumer import NativeConsumer
from pragmatic_ddd_rocketmq.topology import NameServers
from tests.adapters.rocketmq.heap import COUNTED, needs_a_counted_heap
from tests.services.admin import create_topic
from tests.support.script import run_program
from tests.support.shops.rocketmq import a_library, processing, unique

_PROGRAMS = "tests.adapters.rocketmq.programs.consumer"

pytestmark = [pytest.mark.service("rocketmq"), pytest.mark.slow]


def run(
    program: str, *, timeout: float = 60, environment: Mapping[str, str] | None = None
) -> list[str]:
    topic = unique("consumed")
    create_topic(topic)
    result = run_program(
        program, timeout_seconds=timeout, variables={"TOPIC": topic, **(environment or {})}
    )
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout.splitlines()


def test_consumer_starts_once_and_closes_once() -> None:
    lines = run(f"{_PROGRAMS}:start_and_close_twice")

    assert lines[0].startswith("RocketMqStartError consumer of")
    assert "is running" in lines[0]
    closed = [line for line in lines if line.startswith("close")]
    assert len(set(closed)) == 1
    assert lines[-1].startswith("RocketMqStartError")


def test_unstarted_consumer_can_be_closed() -> None:
    assert run(f"{_PROGRAMS}:close_before_start")[0] == "close True"


def test_start_can_be_retried_after_a_name_resolution_failure() -> None:
    """The library would end the process within half a minute."""
    lines = run(f"{_PROGRAMS}:retry_start")

    assert lines[0].startswith("RocketMqStartError cannot resolve any name server")
    assert lines[1] == "handled"


@pytest.mark.parametrize(
    ("name", "is_unsafe"),
    [("shop", True), ("notifications", True), ("ls", True), ("a%s", True), ("warehouse", False)],
)
def test_a_group_name_that_can_crash_an_old_library_is_reported(name, is_unsafe, caplog):
    for version in ("2.2.0", "2.1.0"):
        library = attrs.evolve(a_library(), version_text=f"CPP CORE VERSION: {version}")
        consumer = NativeConsumer(
            library=library,
            name_servers=NameServers.parse("no-such-host.invalid:9876"),  # stops before it joins
            group=name,
            topics=["events"],
            **processing(print),
        )
        with pytest.raises(RocketMqStartError):
            consumer.start()

        assert ("can crash this process" in caplog.text) == (is_unsafe and version == "2.1.0")


def test_only_a_library_with_the_consumer_fixes_keeps_the_offset_during_a_handler():
    """An empty long poll returns after 15 to 20 s, and the next request carries the offset."""
    lines = run(f"{_PROGRAMS}:block_in_a_handler", timeout=110)

    assert f"unacknowledged {int(a_library().has_consumer_fixes)}" in lines


def test_a_message_is_copied_whole() -> None:
    lines = run(f"{_PROGRAMS}:copy_a_message")

    assert lines[0] == "whole"


def test_two_consumers_of_different_groups_live_in_one_process() -> None:
    lines = run(f"{_PROGRAMS}:run_two_groups")

    assert lines[0] == "both"


def test_after_a_fork_no_consumer_starts_in_the_child() -> None:
    lines = run(f"{_PROGRAMS}:fork")

    assert "Start it in the worker" in lines[0]
    assert lines[1] == "close False"
    assert lines[2] == "handled"


def test_unreferenced_consumer_keeps_running() -> None:
    """Collected while native threads deliver, it would end the process."""
    lines = run(f"{_PROGRAMS}:drop_the_reference")

    assert lines[0] == "handled"


def test_message_is_redelivered_after_an_internal_error() -> None:
    lines = run(f"{_PROGRAMS}:fail_internally")

    assert lines[0].startswith("ERROR consumer of")
    assert "handled after 2" in lines


def test_stopped_consumer_handles_no_messages_and_keeps_its_queues() -> None:
    lines = run(f"{_PROGRAMS}:stop_with_version_2_1")

    assert "handled 1" in lines
    assert any(line.startswith("WARNING") and "keeps its queues" in line for line in lines)
    assert "holds its queues until the process ends" in lines[-1]


def test_consumer_leaves_its_group_with_librocketmq_2_2() -> None:
    """Our side of it: the call is made once the handlers are idle, and the group is free."""
    lines = run(f"{_PROGRAMS}:close_with_version_2_2")

    assert lines == ["close True", "close True", "1"]


def test_hanging_native_shutdown_times_out() -> None:
    lines = run(f"{_PROGRAMS}:hang_in_shutdown")

    assert lines[-1] == "close False"


@needs_a_counted_heap
def test_memory_stays_flat_over_many_messages() -> None:
    lines = run(f"{_PROGRAMS}:measure_memory", timeout=100, environment=COUNTED)

    assert int(lines[0]) < 1000 * 64
