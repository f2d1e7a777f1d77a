"""The command line and ``doctor`` for subscribers."""

import secrets
import subprocess
import sys

import attrs
import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd import DomainEvent
from pragmatic_ddd_sqlalchemy.operations import subscriber_operations
from tests.adapters.cli.test_commands import on
from tests.adapters.sqlalchemy.operations.shop import RETRY
from tests.support.console_visitor import text_of, visitor_of
from tests.support.durable.service import (
    GROUP,
    HOUR,
    TABLES,
    Step,
    an_app,
    on_postgresql,
    publish,
    states,
)
from tests.support.durable.store_steps import SHIP
from tests.support.script import ROOT, child_environment

pytestmark = pytest.mark.filterwarnings("ignore:'click[.]:DeprecationWarning")


@pytest.fixture
def run(cli, shop, monkeypatch):
    monkeypatch.setenv("PRAGMATIC_DDD_DATABASE", shop.url)
    return cli


@pytest.fixture
def app_option(shop, monkeypatch):
    monkeypatch.setitem(globals(), "APP", shop.app)
    return f"--app {__name__}:APP"


def problems(app, check):
    return "\n".join(
        f"{finding.severity}: {finding.problem}"
        for finding in app.diagnose()
        if finding.check == check
    )


@pytest.mark.parametrize(
    ("database", "driver"),
    [("sqlite", "aiosqlite"), on("postgresql", "asyncpg"), on("mariadb", "aiomysql")],
    indirect=["database"],
)
def test_the_commands_need_only_an_async_url(run, shop, driver, monkeypatch):
    url = f"{shop.engine.name}+{driver}:{shop.url.partition(':')[2]}"
    monkeypatch.setenv("PRAGMATIC_DDD_DATABASE", url)
    monkeypatch.setattr(subscriber_operations, "_INTAKE_SECONDS", 0)
    shop.fail("a1 a2 b1")
    shop.fail("c1", RETRY)

    assert run("subscribers pause ship").code == 0
    (status,) = run("status --json").json["subscribers"]
    assert (status["failed"], status["paused"], status["blocked"][0]["waiting"]) == (2, True, 1)
    assert (
        len(run("list --subscriber ship --status failed --since 1h --json").json["messages"]) == 2
    )
    assert "  in ship\n  <b>\\x1b[2J\n" in run("show a1 --subscriber ship").out
    assert run("skip b1 --subscriber ship --reason test --json").json["changed"] == 1
    assert run("replay --subscriber ship --all --retrying --yes --json").json["changed"] == 2
    shop.stop_serving()
    assert run("subscribers remove ship --yes --json").json["changed"] == 3
    assert run("status --json").json["subscribers"] == []


def test_status_shows_what_is_stuck_and_prompts_name_the_effect(run, shop):
    assert run("status --check").code == 0
    shop.fail("a1 a2")

    assert "ship order a 1 a1 FAILED 1 HTTP 503" in " ".join(run("status").out.split())
    assert (run("status").code, run("status --check").code) == (0, 1)
    assert "is PENDING, not FAILED" in run("replay a2 --subscriber ship").err
    assert "dependent subscribers" in run("skip --subscriber ship --all --reason test").err
    shop.stop_serving()
    assert run("subscribers remove ship", typed="n").err.startswith("Drop 2 unfinished events of")
    assert states(shop.engine) == [("FAILED", 1), ("PENDING", 0)]


def test_replay_mentions_a_pause(run, shop):
    shop.fail("a1")

    assert run("show a1 --json").json["outcome"] == "failed"
    assert run("status").out.startswith("Outbox\n")
    assert run("replay a1 --subscriber ship --dry-run").err == ""
    shop.ship.pause()
    assert "paused by an operator" in run("replay a1 --subscriber ship").err


def test_a_delivery_names_its_unfinished_dependency(run, shop):
    shop.store.register([attrs.evolve(SHIP, subscriber="mail", depends_on=["ship"])])
    shop.fail("a1")

    assert "for ship" in " ".join(run("show a1 --subscriber mail").out.split())
    page = visitor_of(shop.app).get(
        f"/subscriber/message?subscriber=mail&consumer_group={GROUP}&id=a1"
    )
    assert "waits for ship" in text_of(page)
    shop.ship.skip(["a1"], by="operator", reason="test")
    assert run("show a1 --subscriber mail --json").json["waits_for"] == []


def test_status_fails_if_an_application_lacks_a_table(run, shop, app_option):
    TABLES.queues.drop(shop.engine)
    try:
        run(f"status {app_option}").assert_error(1, "is missing")
        assert run("status").code == 0
    finally:
        TABLES.queues.create(shop.engine)


def test_lookup_and_removal_do_not_rescan_the_backlog(shop, monkeypatch):
    monkeypatch.setattr(subscriber_operations, "_INTAKE_SECONDS", 0)
    monkeypatch.setattr(subscriber_operations, "_BATCHES_PER_SCAN", 3)
    shop.fail("a1 a2 a3 a4 a5 a6 a7")
    shop.stop_serving()
    statements = []

    def record(_connection, _cursor, statement, *_):
        statements.append(statement)

    sa.event.listen(sa.Engine, "before_cursor_execute", record)
    try:
        shop.app.subscribers.named("ship")
        assert not any("durable_delivery" in sql for sql in statements)
        assert shop.ship.remove(event_type="step") == 7
    finally:
        sa.event.remove(sa.Engine, "before_cursor_execute", record)

    scans = [sql for sql in statements if "delivery.event_type" in sql and "LIMIT" in sql]
    assert len(scans) == 3  # six rows, one row, and the final check


def test_invalid_arguments_are_named(run, shop):
    run("list --subscriber shp").assert_error(1, "no subscriber 'shp'; it has ship")
    run("list --subscriber ship --status sent").assert_error(2, "got SENT")
    run("replay --all --group other").assert_error(1, "no subscriber in group 'other'")
    run("replay --all --subscriber ship --out-of-order").assert_error(2, "is permanent")
    run("subscribers remove ship --event-type stp").assert_error(1, "it subscribes to step")
    run("subscribers remove ship --event-type", "").assert_error(2, "non-empty")
    shop.store_of("other")
    run("subscribers pause ship").assert_error(1, "pass --group")
    assert run("subscribers pause ship --group other").code == 0
    assert [subscriber["paused"] for subscriber in run("status --json").json["subscribers"]] == [
        True,
        False,
    ]


def test_the_tables_are_created_only_on_request(cli):
    assert "durable" not in cli("schema --create").out
    assert cli("status --json").json["subscribers"] == []
    assert cli("schema --create --durable --json").json["created"] == [
        *(table.name for table in TABLES),
        "outbox_format",
        "outbox_topic",
        "durable_position",
        "durable_removal",
        "durable_cancellation",
    ]
    assert "CREATE TABLE durable_queue" in cli("schema --dialect mysql --durable").out


def app_that_ships(shop, settings=None):
    class Shipped(DomainEvent, name=SHIP.event_type):
        pass

    app = an_app(shop.engine, settings, events=[Shipped], store=shop.app.store)
    app.subscriber("ship", event_type=Shipped)(lambda _: None)
    return app


def test_doctor_ignores_the_subscribers_of_another_service(shop):
    shop.store_of("billing")
    is_other = TABLES.subscriptions.c.consumer_group == "billing"
    with shop.engine.begin() as connection:
        renamed = TABLES.subscriptions.c.subscriber + "-bill"
        connection.execute(TABLES.subscriptions.update().where(is_other).values(subscriber=renamed))
    shop.stop_serving(is_other)
    assert "group 'billing' has subscribers" in problems(app_that_ships(shop), "deliveries")
    listed = {"durable.served-elsewhere": "billing"}
    assert problems(app_that_ships(shop, listed), "deliveries") == ""


def test_doctor_reports_what_keeps_subscribers_from_their_events(run, shop):
    assert problems(app_that_ships(shop), "deliveries") == ""
    shop.fail("a1 a2")
    shop.backdate(TABLES.deliveries, "status_at")
    shop.fail("z1", store=shop.store_of("former"))
    shop.stop_serving(TABLES.subscriptions.c.consumer_group == "former")

    group, renamed, dead, old = problems(app_that_ships(shop), "deliveries").splitlines()

    assert "group 'former' has subscribers on this database (ship)" in group
    assert "subscriber ship of group former is left behind" in renamed
    assert "1 dead letter, such as a1: HTTP 503" in dead
    assert "1 pending event, and the oldest" in old
    shop.store.set_probe("ship", RETRY)
    assert "paused by an error: timeout" in run("doctor").out


@on_postgresql
def test_doctor_checks_the_pool_and_the_settings(new_engine, monkeypatch):
    monkeypatch.setenv("DURABLE_LEAS", "5s")
    app = an_app(new_engine(pool_size=3, max_overflow=0))

    @app.subscriber("ship", concurrency=8, delay=HOUR)
    def ship(event: Step, session: orm.Session) -> None: ...

    setting, pool = [
        finding for finding in app.diagnose() if finding.check in ("settings", "subscribers")
    ]

    assert "did you mean DURABLE_LEASE?" in setting.fix
    assert "may run 8 handlers" in pool.problem


@on_postgresql
def test_a_user_without_grants_still_sees_the_outbox(run, shop, new_engine):
    role = f"ops_{secrets.token_hex(4)}"
    url = shop.engine.url.set(username=role, password=role).render_as_string(hide_password=False)

    def execute(statements):
        with shop.engine.begin() as connection:
            connection.exec_driver_sql(statements)

    schema = sa.inspect(shop.engine).default_schema_name
    execute(f"CREATE USER {role} PASSWORD '{role}'; GRANT USAGE ON SCHEMA {schema} TO {role}")
    try:
        execute(f"GRANT ALL ON outbox_message, durable_delivery TO {role}")
        assert run("status --json --database", url).json["subscribers"] is None
        report = run("doctor --database", url).out
        execute(f"REVOKE INSERT ON outbox_message FROM {role}")
        execute(f"GRANT SELECT, INSERT, UPDATE ON durable_timer TO {role}")
        relay = problems(an_app(new_engine(url), roles=["relay", "consume"]), "grants")
        execute(f"GRANT SELECT ON durable_queue, durable_subscription TO {role}")
        without_sagas = run("status --check --json --database", url)
    finally:
        execute(f"DROP OWNED BY {role}; DROP USER {role}")

    assert "lacks SELECT, INSERT, UPDATE, DELETE on durable_queue" in report
    assert "durable_delivery_id_seq" in report
    assert "skipped  deliveries" in report
    assert "skipped  timers" in report
    assert "on durable_saga, which an application with sagas needs" in report
    assert "lacks INSERT on outbox_message" in relay
    assert "lacks DELETE on durable_timer" in relay
    assert "durable_saga" not in relay
    assert (without_sagas.code, without_sagas.json["sagas"]) == (0, None)


@pytest.mark.extended
def test_run_once_handles_due_deliveries_and_the_events_that_they_raise(shop):
    publish(an_app(shop.engine, roles=[]), "a1 a2")
    app = "tests.adapters.cli.programs.chain:app"
    command = [sys.executable, "-m", "pragmatic_ddd_cli", "run", "--once", "--app", app]
    environment = child_environment(URL=shop.url.replace("sqlite", "sqlite+aiosqlite", 1))

    subprocess.run(command, cwd=ROOT, env=environment, check=True, timeout=100)

    assert states(shop.engine) == [("DONE", 0)] * 4
