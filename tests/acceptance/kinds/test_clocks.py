"""No host's clock decides who owns a row or how long a relay sleeps."""

import ast
import datetime as dt
from pathlib import Path

import pytest

import pragmatic_ddd.application
import pragmatic_ddd_sqlalchemy
from pragmatic_ddd.application.background.threads import WakeUp
from pragmatic_ddd.application.outbox import OutboxRelay, OutboxRelayConfig
from pragmatic_ddd.testing.faults import ScriptedPublisher, takes
from pragmatic_ddd.testing.messages import a_message
from tests.acceptance.kinds.virtual_time import VirtualTime
from tests.support.databases import OutboxDatabase
from tests.support.outbox_builders import seconds

_WALL_CLOCKS = {"now", "utcnow", "today", "time_ns", "localtime", "gmtime"}
_NOT_THE_OUTBOX = {
    "call_timing.py",  # the latency in a metric, which decides nothing
    "clock.py",  # the application's clock, for its domain
    "events/dead_letter_headers.py",  # the time in the header of a consumer's dead letter
    "events/dead_letters.py",  # the same header on its redrive
}


def _wall_clock_readings(file: Path) -> list[str]:
    calls = [node for node in ast.walk(ast.parse(file.read_text())) if isinstance(node, ast.Call)]
    return [
        f"{file.name}:{call.lineno}: {ast.unparse(call)}"
        for call in calls
        if isinstance(call.func, ast.Attribute)
        and (call.func.attr in _WALL_CLOCKS or ast.unparse(call.func) == "time.time")
    ]


@pytest.mark.parametrize("package", [pragmatic_ddd.application, pragmatic_ddd_sqlalchemy])
def test_the_outbox_reads_no_wall_clock(package: object) -> None:
    (folder,) = package.__path__  # type: ignore[attr-defined]  # it is a package
    excluded = {Path(folder, name) for name in _NOT_THE_OUTBOX}
    files = [file for file in Path(folder).rglob("*.py") if file not in excluded]

    assert len(files) > 5
    assert [reading for file in files for reading in _wall_clock_readings(file)] == []


def test_clock_skew_does_not_expire_a_live_lease(virtual: VirtualTime) -> None:
    """Lease expiry uses the database clock, not the host's."""
    config = OutboxRelayConfig(lease=seconds(30), grace=seconds(30), batch_size=10)
    store, owner = virtual.store(), ScriptedPublisher()
    others = [
        OutboxRelay(
            store=virtual.database.store(),
            publisher=ScriptedPublisher(),
            config=config,
            monotonic=monotonic,
        )
        for monotonic in (
            lambda: virtual.monotonic() - 36_000.0,
            lambda: virtual.monotonic() + 36_000.0,
        )
    ]
    store.store([a_message("m1")])
    relay = OutboxRelay(store=store, publisher=owner, config=config, monotonic=virtual.monotonic)
    claimed: list[int] = []

    def pass_time(duration: dt.timedelta) -> None:
        virtual.pass_time(duration)
        claimed.extend(other.run_once().claimed for other in others)

    owner.next(takes(seconds(25), pass_time))

    assert relay.run_once().sent == 1
    assert claimed == [0, 0]


def test_maintenance_reschedules_rows_after_the_database_clock_steps_back(
    database: OutboxDatabase,
) -> None:
    store = database.store()
    config = OutboxRelayConfig(poll_interval=seconds(60), lease=seconds(30), grace=seconds(30))
    publisher = ScriptedPublisher()
    relay = OutboxRelay(store=store, publisher=publisher, config=config)
    store.store([a_message("m1")])
    database.pass_time(-dt.timedelta(hours=3))

    backlog, due_in = store.backlog(), store.next_due_in()

    assert (backlog.pending, backlog.oldest_unsent_age) == (1, dt.timedelta())
    assert due_in is not None
    assert due_in > dt.timedelta()
    # A relay reschedules rows before its next sleep, which lasts at most the poll interval.
    assert relay.run_once().claimed == 0
    store.reschedule()
    assert relay.run_once().sent == 1


def test_a_negative_sleep_returns_immediately() -> None:
    assert WakeUp().sleep(-3600.0) is False
