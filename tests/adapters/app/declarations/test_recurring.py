"""Recurring events, on a clock that the test sets."""

import datetime as dt
import itertools
import sys

import pytest

from pragmatic_ddd import DomainEvent
from pragmatic_ddd.errors import ConfigurationError, EventSerializationError, OutboxStoreError
from pragmatic_ddd.ports.timers import TimerKind
from tests.support.durable.service import (
    Step,
    an_app,
    on_every_database,
    timer_rows,
)
from tests.support.durable.workflow import Moved, fire, outbox_events
from tests.support.waiting import eventually


def step(tick):
    return Step(aggregate_id="report", label=tick.strftime("%d %H:%M%z"))


def run(app, cron, *times, **options):
    """Start at the first UTC time, fire at each, and return the local times of all ticks."""
    app.recurring("report", cron, **({"timezone": "Europe/Berlin", "event": step} | options))
    for time in times:
        app.outbox.timers.clock = lambda _, time=time: dt.datetime.fromisoformat(f"2030-{time}Z")
        with app.engine.begin() as connection:
            app._subscriptions.durable.register_recurring(connection)
            while fire(app, connection, TimerKind.RECURRING):
                pass
    return [event.label for event in outbox_events(app)]


@on_every_database
def test_two_processes_publish_one_event_for_each_tick(new_engine):
    first, second = an_app(new_engine()), an_app(new_engine())
    for app in (first, second):
        app.recurring("report", "* * * * * *", event=step, missed="all")
    with first, second:
        eventually(lambda: len(outbox_events(first)) > 1)
    times = [event.occurred_at for event in outbox_events(first)]
    assert {b - a for a, b in itertools.pairwise(times)} == {dt.timedelta(seconds=1)}


@pytest.mark.parametrize(("missed", "days"), [("latest", [3, 4]), ("all", [1, 2, 3, 4])])
def test_the_policy_decides_which_missed_ticks_fire(app, missed, days):
    found = run(app, "0 3 * * *", "01-01 00:00", "01-04 01:59", "01-04 02:00", missed=missed)
    assert found == [f"0{day} 03:00+0100" for day in days]


@pytest.mark.parametrize(
    ("cron", "times", "expected"),
    [
        (
            "30 2 * * *",
            ["03-30 12:00", "03-31 01:00", "04-01 00:30"],
            ["31 03:00+0200", "01 02:30+0200"],
        ),
        ("30 2 * * *", ["03-28 12:00", "03-31 01:00"], ["31 03:00+0200"]),
        ("30 2 * * *", ["10-26 12:00", "10-27 00:30", "10-27 01:30"], ["27 02:30+0200"]),
        ("30 2 * * *", ["10-27 01:10", "10-27 01:40", "10-28 01:30"], ["28 02:30+0100"]),
        ("0 30 2 * * *", ["10-26 12:00", "10-27 00:30", "10-27 01:30"], ["27 02:30+0200"]),
        (
            "30 * * * *",
            ["10-27 00:00", "10-27 00:30", "10-27 01:30"],
            ["27 02:30+0200", "27 02:30+0100"],
        ),
    ],
)
def test_daylight_saving_time_neither_drops_nor_repeats_a_tick(app, cron, times, expected):
    assert run(app, cron, *times) == expected


def start(engine, cron, time):
    """Start a release whose relay has yet to fire anything."""
    app = an_app(engine)
    app.recurring("report", cron, timezone="Europe/Berlin", event=step)
    app.outbox.timers.clock = lambda _: dt.datetime.fromisoformat(f"2030-{time}Z")
    with app.engine.begin() as connection:
        app._subscriptions.durable.register_recurring(connection)


@on_every_database
def test_an_edited_schedule_starts_at_its_next_tick(new_engine):
    start(new_engine(), "0 3 * * *", "01-01 00:00")
    start(new_engine(), "0 4 * * *", "01-01 01:30")
    assert run(an_app(new_engine()), "0 4 * * *", "01-01 03:00") == ["01 04:00+0100"]


@on_every_database
@pytest.mark.parametrize(("missed", "days"), [("latest", [3]), ("all", [1, 2, 3])])
def test_the_due_ticks_of_an_edited_schedule_fire_first(new_engine, missed, days):
    start(new_engine(), "0 3 * * *", "01-01 00:00")

    found = run(an_app(new_engine()), "0 * * * *", "01-03 05:30", "01-03 06:00", missed=missed)

    assert found == [*(f"0{day} 03:00+0100" for day in days), "03 07:00+0100"]


@pytest.mark.parametrize(("last", "hour"), [("0 3 * * *", "03"), ("0 4 * * *", "04")])
def test_alternating_schedules_neither_skip_nor_repeat_a_due_tick(new_engine, last, hour):
    start(new_engine(), "0 3 * * *", "01-01 00:00")
    for cron in ("0 4 * * *", "0 3 * * *", "0 4 * * *"):
        start(new_engine(), cron, "01-02 12:00")

    found = run(an_app(new_engine()), last, "01-02 12:01", "01-03 12:00", missed="all")

    assert found == ["01 03:00+0100", "02 03:00+0100", f"03 {hour}:00+0100"]


def test_the_previous_release_applies_an_edit_after_the_due_ticks(app, new_engine, database):
    run(app, "0 3 * * *", "01-01 00:00")
    start(new_engine(), "0 4 * * *", "01-01 12:00")

    app.outbox.timers.clock = lambda _: dt.datetime.fromisoformat("2030-01-01 12:00Z")
    with app.engine.begin() as connection:
        assert fire(app, connection, TimerKind.RECURRING)

    assert timer_rows(database, "cron, next_cron") == [("0 4 * * *", None)]


def test_an_event_that_is_renamed_with_an_alias_keeps_its_timer(app, database):
    class Renamed(DomainEvent, name="durable.renamed", aliases=("durable.step",)):
        label: str = "renamed"

    assert not run(app, "0 3 * * *", "01-01 00:00")
    checked, newer = (an_app(app.engine, events=[Renamed]) for _ in range(2))
    checked.recurring("report", "0 3 * * *", event=Renamed)
    assert [finding for finding in checked.diagnose() if finding.check == "decoding"] == []
    assert run(newer, "0 3 * * *", "01-01 02:00", event=Renamed) == ["renamed"]
    assert timer_rows(database, "event_type") == [("durable.renamed",)]


def test_a_failing_function_keeps_its_tick(app, database):
    failures = iter([False, True, False])

    def event(tick):
        if next(failures):
            raise OutboxStoreError("another database is down")
        return step(tick)

    times = "01-01 00:00", "01-01 02:00", "01-01 02:05"
    found = run(app, "0 3 * * *", *times, event=event)
    assert found == ["01 03:00+0100"]
    assert timer_rows(database, "last_error") == [(None,)]


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        ({"cron": "61 * * * *"}, "Bad minute"),
        ({"cron": "daily"}, "expected a cron expression"),
        ({"cron": "0 0 30 2 *"}, "Bad day"),
        ({"timezone": "Berlin"}, "IANA name"),
        ({"timezone": ""}, "IANA name"),
        ({"missed": "none"}, '"latest" or "all"'),
        ({"event": Step}, "pass a function"),
        ({"event": lambda: None}, "takes the tick's time"),
        ({"event": Moved(aggregate_id="a", label="")}, "add Moved to"),
        ({"name": "taken"}, "declared twice"),
    ],
)
def test_invalid_arguments_are_rejected_with_the_fix(app, arguments, text):
    app.recurring("taken", "0 3 * * *", event=step)
    with pytest.raises((ConfigurationError, EventSerializationError), match=text):
        app.recurring(**({"name": "report", "cron": "0 3 * * *", "event": step} | arguments))


def test_it_needs_the_extra(app, monkeypatch):
    monkeypatch.setitem(sys.modules, "cronsim", None)
    with pytest.raises(ConfigurationError, match=r"\.\[cron\]"):
        app.recurring("report", "0 3 * * *", event=step)
