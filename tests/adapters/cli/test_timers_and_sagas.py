"""The command line and ``doctor`` for timers and sagas."""

import pytest

from pragmatic_ddd_sqlalchemy.operations.doctor import timer_checks
from tests.adapters.cli.test_commands import on
from tests.adapters.cli.test_subscribers import problems
from tests.adapters.sqlalchemy.operations.test_timer_and_saga_operations import (
    app,
    change_timer,
    make_overdue,
    remind,
)
from tests.support.durable.service import (
    TABLES,
    Echo,
    Step,
    an_app,
    on_every_database,
)
from tests.support.durable.workflow import (
    Begun,
    Moved,
    a_saga_app,
    idle,
    send,
    timer_names,
)

__all__ = ["app"]

pytestmark = pytest.mark.filterwarnings("ignore:'click[.]:DeprecationWarning")


@pytest.fixture
def run(cli, database, monkeypatch):
    monkeypatch.setenv("PRAGMATIC_DDD_DATABASE", database.url.render_as_string(hide_password=False))
    return cli


@pytest.mark.parametrize(
    ("database", "driver"),
    [("sqlite", "aiosqlite"), on("postgresql", "asyncpg"), on("mariadb", "aiomysql")],
    indirect=["database"],
)
def test_the_commands_need_only_an_async_url(cli, app, database, driver, monkeypatch):
    url = database.url.set(drivername=f"{database.name}+{driver}")
    monkeypatch.setenv("PRAGMATIC_DDD_DATABASE", url.render_as_string(hide_password=False))
    with app:
        send(app, Begun, "later+\x1b[2J")
        send(app, Moved, "fail")
        idle(app)
    remind(app, "ab")

    page = cli("timers list --kind event --limit 1 --json").json
    (second,) = cli("timers list --json --after", page["next_after"]).json["timers"]
    assert cli("timers fire --json", second["id"]).json["changed"] == 1
    assert cli("timers cancel --type durable.step --yes").out == "cancelled 2 timers\n"
    assert "as instructed" in cli("sagas list durable.trip --failing --status running").out
    shown = " ".join(cli("sagas show durable.trip k").out.split())
    assert all(
        part in shown for part in ("state log later+\\x1b[2J", "TIMEOUT limit", "moved FAILED")
    )


def test_status_and_doctor_report_overdue_timers(run, app):
    with app:
        send(app, Begun, "later")
        idle(app)
    assert run("status --check").code == 0
    make_overdue(app, "limit")

    assert (run("status --check").code, run("status --json").json["timers"]["overdue"]) == (1, 1)
    text = " ".join(run("status").out.split())
    assert all(part in text for part in ("overdue timers 1", "OLDEST durable.trip 1 0 0"))
    assert "consume role that declares saga durable.trip" in run("doctor").out
    (timer,) = run("sagas show durable.trip k --json").json["timers"]
    assert "timeout+echo" in run("timers show", timer["id"]).out
    assert run("sagas list --older-than 1h --json").json["instances"] == []
    run("sagas show trip k").assert_error(1, "the known sagas are durable.trip")
    run("sagas show durable.trip unknown").assert_error(1, "it has not started")
    change_timer(app, "limit", fire_at=None, kind="EARLY")
    assert "waits for its saga" in run("timers fire", timer["id"]).err
    assert "drops an event" in run("timers cancel --aggregate k", typed="n").err
    assert run("timers cancel --dry-run", timer["id"]).out == "would cancel 1 timer\n"
    assert timer_names(app.engine) == ["limit"]


def test_invalid_arguments_are_named(run, database):
    run("timers cancel --yes").assert_error(2, "either ids, or a filter")
    run("timers cancel --yes --aggregate", "").assert_error(2, "non-empty")
    run("timers list --after 5").assert_error(2, "--after: expected")
    run("timers list --table outbx").assert_error(1, "table outbx is missing")
    run("sagas list --older-than=-1h").assert_error(2, "--older-than")
    assert run("timers cancel x").code == run("timers show x").code == 1
    TABLES.sagas.drop(database)
    try:
        run("sagas list").assert_error(1, "table durable_saga is missing")
        assert "durable_saga" in problems(a_saga_app(database), "schema")
    finally:
        TABLES.sagas.create(database)


@on_every_database
def test_doctor_finds_the_timers_that_cannot_fire(app, monkeypatch):
    monkeypatch.setattr(timer_checks, "_PAGE_ROWS", 2)
    app.recurring("yearly", "0 0 1 7 *", event=Echo(aggregate_id="y", label=""))
    with app:
        send(app, Begun, "later")
        send(app, Moved, "early", "other")
        idle(app)
    remind(app, "abcd")
    for name in "ab":
        make_overdue(app, name, event_type="former")
    make_overdue(app, "c", payload="{}", last_error="no label")
    change_timer(app, "limit", kind="TIMEOUT", event_type=Step.event_type)

    found = [
        finding.problem for finding in app.diagnose() if finding.check in ("timers", "decoding")
    ]

    expected = ["no process fires", "ago: no label", "fire 2 EVENT timers of former"]
    expected += ["no longer handles it", "cannot fire 1 EVENT timer of durable.step"]
    assert all(part in text for part, text in zip(expected, found, strict=True)), found


def test_timers_that_the_code_has_left_behind_are_reported(app, new_engine):
    app.recurring("yearly", "0 0 1 7 *", event=Echo(aggregate_id="y", label=""))
    with app:
        send(app, Begun, "later")
        idle(app)

    saga = problems(an_app(new_engine()), "decoding")

    assert saga.startswith("warning: cannot fire 1 TIMEOUT timer")
    assert saga.endswith("saga durable.trip is not declared")
