"""The commands of the production checklist's deploy script, on a service with running faults."""

import datetime as dt
import json
import sys
import types

import punq
import pytest
import sqlalchemy as sa

from pragmatic_ddd import DomainEvent, Job
from pragmatic_ddd.errors import PragmaticError
from pragmatic_ddd_app import Application, Retry, Router, enqueue
from pragmatic_ddd_sqlalchemy.operations import subscriber_operations
from tests.adapters.cli.test_commands import cli, pytestmark
from tests.support.waiting import wait_for

__all__ = ["cli", "pytestmark"]

EVENTS_CHECK = "events check --strict"
DOCTOR = "doctor --deploy"
SCRIPT = (EVENTS_CHECK, "topics create", DOCTOR)
LONG_AGO = dt.datetime(2020, 1, 1, tzinfo=dt.UTC)


class Pack(Job, name="shop.pack"):
    pass


class Paid(DomainEvent, name="shop.paid"):
    pass


class Remind(Job, name="shop.remind"):
    pass


class Packer:
    def __init__(self, carrier: str) -> None:
        self.carrier = carrier


@pytest.fixture
def release(cli, tmp_path, monkeypatch):
    """Returns a function that replaces ``shop:app``. The first release is locked and has run."""
    engine = sa.create_engine(f"sqlite:///{tmp_path}/shop.db")
    monkeypatch.delenv("PRAGMATIC_DDD_DATABASE")
    monkeypatch.setenv("PRAGMATIC_DDD_APP", "shop:app")

    def new_release(*, name="warehouse", cron="nightly", error=None, routers=(), **arguments):
        router = Router()
        router.cron(cron, "0 3 1 1 *", Pack)

        @router.subscriber(name, retry=Retry(attempts=1, pause_on=[ConnectionError]))
        def pack(job: Pack) -> None:
            if error is not None:
                raise error

        metadata = sa.MetaData()
        app = Application.service(
            "shop", engine, metadata=metadata, routers=[router, *routers], **arguments
        )
        metadata.create_all(engine)
        monkeypatch.setitem(sys.modules, "shop", types.SimpleNamespace(app=app))
        return app

    with new_release():
        assert cli("events lock").code == 0
    yield new_release
    engine.dispose()


def a_router(name="mail", **options):
    router = Router()
    router.subscriber(name, event_type=Remind, **options)(lambda _: None)
    return router


def needing_a_service():
    router = Router()

    @router.subscriber("mail")
    def mail(event: Paid, packer: Packer) -> None:
        pass

    return router


def failing_command(cli):
    return next((command for command in SCRIPT if cli(command).code), None)


def findings(cli, options=""):
    report = json.loads(cli(f"doctor --json {options}").out)
    return [(finding["check"], finding["problem"]) for finding in report["findings"]]


def fail_with(error, release, cli):
    with release(error=error) as app:
        with app.session() as session, session.begin():
            enqueue(session, Pack())
        wait_for(lambda: findings(cli), 30, "the failure")


def set_back(release, table, *columns):
    app = release()
    with app.engine.begin() as connection:
        rows = app.store.table.metadata.tables[table]
        connection.execute(rows.update().values(dict.fromkeys(columns, LONG_AGO)))


def pause(release, cli):
    assert cli("subscribers pause warehouse").code == 0


FAULTS = {
    "dead letter": lambda release, cli: fail_with(KeyError("kettle"), release, cli),
    "paused by an error": lambda release, cli: fail_with(ConnectionError(), release, cli),
    "paused by an operator": pause,
    "no process serves": lambda release, _: set_back(release, "durable_subscription", "served_at"),
    "should have fired": lambda release, _: set_back(release, "durable_timer", "due_at", "fire_at"),
}


@pytest.mark.parametrize("fault", FAULTS)
def test_a_running_fault_stops_a_rename_but_not_its_fix(cli, release, fault):
    FAULTS[fault](release, cli)

    release()
    ((check, problem),) = findings(cli)
    assert fault in problem
    assert check == ("timers" if fault == "should have fired" else "deliveries")
    assert failing_command(cli) is None

    release(name="packing")
    assert failing_command(cli) == DOCTOR


def test_an_unlocked_event_stops_the_deploy(cli, release):
    release(events=[Paid])
    assert failing_command(cli) == EVENTS_CHECK


def store_unsent(app, job, **options):
    with app.session() as session, session.begin():
        enqueue(session, job, **options)


def update_outbox(app, **values):
    with app.engine.begin() as connection:
        connection.execute(app.store.table.update().values(**values))


def test_a_stopped_relay_is_only_a_warning_for_a_deploy(cli, release):
    app = release(roles=[], settings={"outbox.poll-interval": "10ms"})
    store_unsent(app, Pack())
    update_outbox(app, created_at=LONG_AGO, due_at=LONG_AGO)

    plain = cli("doctor")
    deploy = cli(DOCTOR)

    assert (plain.code, deploy.code) == (1, 0)
    assert "error    relay" in plain.out
    assert "warning  relay" in deploy.out


@pytest.mark.parametrize(("status", "code"), [("PENDING", 1), ("FAILED", 0)])
def test_an_unreadable_event_stops_a_deploy_unless_it_is_a_dead_letter(cli, release, status, code):
    app = release(roles=[])
    store_unsent(app, Pack())
    update_outbox(app, payload="[]", status=status)

    result = cli(DOCTOR)

    assert "cannot decode 1 unsent event" in result.out
    assert result.code == code


def test_a_rollback_passes_although_it_leaves_new_work_waiting(cli, release):
    router = a_router()
    router.cron("hourly", "0 * * * *", Pack)
    with release(routers=[router]):
        pass
    app = release(routers=[router], roles=[])
    store_unsent(app, Remind())
    store_unsent(app, Remind(), after=dt.timedelta(days=1))

    previous = release()

    assert {check for check, _ in findings(cli)} == {"deliveries", "timers", "decoding"}
    assert cli(DOCTOR).code == 0
    with previous:
        pass


REFUSED_STARTS = {
    "missing service": lambda: {"routers": [needing_a_service()], "container": punq.Container()},
    "missing dependency": lambda: {"routers": [a_router(depends_on=["invoices"])]},
    "renamed subscriber": lambda: {"name": "packing"},
    "skipping dependency": lambda: {
        "routers": [a_router("invoices", latest_only=True), a_router(depends_on=["invoices"])]
    },
    "topic without broker": lambda: {"topic": "shop"},
    "other destination": lambda: {"settings": {"outbox.destination": "staging"}},
}


@pytest.mark.parametrize("mistake", REFUSED_STARTS)
def test_a_start_that_would_be_rejected_stops_the_deploy_with_its_message(cli, release, mistake):
    store_unsent(release(roles=[]), Pack())
    assert cli("subscribers pause warehouse").code == cli("run --once").code == 0
    # A worker takes its roles from the command line.
    app = release(roles=[], **REFUSED_STARTS[mistake]())

    report = json.loads(cli(f"{DOCTOR} --json").out)
    with pytest.raises(PragmaticError) as rejected:
        app.start(roles=["relay", "consume"])

    (error,) = (found for found in report["findings"] if found["severity"] == "error")
    assert not report["ok"]
    assert error["problem"].removeprefix("a worker cannot start: ") in str(rejected.value)


@pytest.mark.parametrize("options", ["--strict", ""])
def test_deploy_rejects_strict_and_a_database_without_code(cli, tmp_path, options):
    (tmp_path / "shop.db").touch()
    assert cli(f"{DOCTOR} {options}").code == 2


def test_a_worker_without_a_recipient_is_rejected_unless_a_subscription_is_stored(
    cli, release, monkeypatch, caplog
):
    engine = release().engine
    app = Application.service("shop", engine, metadata=sa.MetaData(), events=[Paid])
    monkeypatch.setitem(sys.modules, "shop", types.SimpleNamespace(app=app))
    assert cli(DOCTOR).code == cli("run --once").code == 0

    with engine.begin() as connection:
        connection.execute(sa.text("DELETE FROM durable_subscription"))
    deploy = cli(DOCTOR)
    worker = cli("run --once")

    assert deploy.code == 1
    assert worker.code != 0
    assert "a worker would mark its events as sent" in deploy.out
    assert "a worker would mark its events as sent" in caplog.text


def test_a_worker_still_starts_after_its_last_subscriber_is_removed(cli, release, monkeypatch):
    monkeypatch.setattr(subscriber_operations, "_INTAKE_SECONDS", 0)
    set_back(release, "durable_subscription", "served_at")
    app = Application.service("shop", release().engine, metadata=sa.MetaData(), events=[Paid])
    monkeypatch.setitem(sys.modules, "shop", types.SimpleNamespace(app=app))

    assert cli("subscribers remove warehouse --yes").code == 0

    assert cli("run --once").code == 0
    assert cli(DOCTOR).code == 0


@pytest.mark.slow
def test_a_replacement_and_its_rollback_pass_with_the_same_setting(cli, release, monkeypatch):
    monkeypatch.setattr(subscriber_operations, "_INTAKE_SECONDS", 0)

    def deploy(name):
        app = release(name=name, settings={"durable.served-elsewhere": "warehouse"})
        assert cli(DOCTOR).code == 0
        with app:
            store_unsent(app, Pack())
            assert app.wait_until_idle(dt.timedelta(seconds=30))

    for name in ("robots", "warehouse", "robots"):
        deploy(name)
    set_back(release, "durable_subscription", "served_at")
    assert cli("subscribers remove warehouse --yes").code == 0
    deploy("warehouse")


def test_each_skipped_check_omits_only_its_own_kind_of_fault(cli, release):
    fail_with(KeyError("kettle"), release, cli)
    pause(release, cli)
    dead_letter, paused = findings(cli)

    assert findings(cli, "--skip dead-letters") == [paused]
    assert findings(cli, "--skip consumer-lag") == [dead_letter]
    assert findings(cli, "--skip broker") == [dead_letter, paused]
    assert findings(cli, "--skip deliveries") == []
