"""The commands of the production checklist's deploy script, on a service with running faults."""

import datetime as dt
import json
import sys
import types

import pytest
import sqlalchemy as sa

from pragmatic_ddd import DomainEvent, Job
from pragmatic_ddd_app import Application, Retry, Router, enqueue
from tests.adapters.cli.test_commands import cli, pytestmark
from tests.support.waiting import wait_for

__all__ = ["cli", "pytestmark"]

EVENTS_CHECK = "events check --strict"
DOCTOR = "doctor --skip relay --skip consumer-lag"
STRICT_DOCTOR = (
    "doctor --strict --skip relay --skip consumer-lag --skip dead-letters --skip retries "
    "--skip long-transactions --skip broker --skip decoding --skip destination"
)
SCRIPT = (EVENTS_CHECK, "topics create", DOCTOR, STRICT_DOCTOR)
LONG_AGO = dt.datetime(2020, 1, 1, tzinfo=dt.UTC)


class Pack(Job, name="shop.pack"):
    pass


class Paid(DomainEvent, name="shop.paid"):
    pass


@pytest.fixture
def release(cli, tmp_path, monkeypatch):
    """Returns a function that replaces ``shop:app``. The first release is locked and has run."""
    engine = sa.create_engine(f"sqlite:///{tmp_path}/shop.db")
    monkeypatch.delenv("PRAGMATIC_DDD_DATABASE")
    monkeypatch.setenv("PRAGMATIC_DDD_APP", "shop:app")

    def new_release(*, name="warehouse", cron="nightly", error=None, events=()):
        router = Router()
        router.cron(cron, "0 3 1 1 *", Pack)

        @router.subscriber(name, retry=Retry(attempts=1, pause_on=[ConnectionError]))
        def pack(job: Pack) -> None:
            if error is not None:
                raise error

        metadata = sa.MetaData()
        app = Application.service(
            "shop", engine, metadata=metadata, routers=[router], events=events
        )
        metadata.create_all(engine)
        monkeypatch.setitem(sys.modules, "shop", types.SimpleNamespace(app=app))
        return app

    with new_release():
        assert cli("events lock").code == 0
    yield new_release
    engine.dispose()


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
    assert failing_command(cli) == STRICT_DOCTOR


def test_a_renamed_schedule_and_an_unlocked_event_stop_the_deploy(cli, release):
    release(cron="yearly")
    assert failing_command(cli) == STRICT_DOCTOR

    release(events=[Paid])
    assert failing_command(cli) == EVENTS_CHECK


def test_each_skipped_check_omits_only_its_own_kind_of_fault(cli, release):
    fail_with(KeyError("kettle"), release, cli)
    pause(release, cli)
    dead_letter, paused = findings(cli)

    assert findings(cli, "--skip dead-letters") == [paused]
    assert findings(cli, "--skip consumer-lag") == [dead_letter]
    assert findings(cli, "--skip broker") == [dead_letter, paused]
    assert findings(cli, "--skip deliveries") == []
