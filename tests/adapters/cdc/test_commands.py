"""``pragmatic-ddd cdc``. It is tested here, because its slow test shares this package's servers."""

import json
import sys
import types

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine

from pragmatic_ddd import DomainEvent
from pragmatic_ddd_app import Application
from pragmatic_ddd_sqlalchemy import SqlAlchemyOutboxStore
from tests.adapters.cdc.outbox import a_message
from tests.adapters.cli.test_commands import cli
from tests.support import servers
from tests.support.databases import own_database
from tests.support.shops.kafka import eventually

__all__ = ["cli"]

pytestmark = pytest.mark.filterwarnings("ignore:'click[.]:DeprecationWarning")


class Paid(DomainEvent, name="shop.order.paid"):
    pass


@pytest.fixture
def deploy(cli, monkeypatch):
    """Defines the application that the commands load."""

    def define(engine, mode, topic="shop", **settings):
        broker = f"kafka://{servers.kafka_bootstrap()}"
        names = {"broker": broker, "topic": topic, "mode": mode, "settings": settings}
        app = Application.service("shop", engine, metadata=sa.MetaData(), events=[Paid], **names)
        monkeypatch.setitem(sys.modules, "shop", types.SimpleNamespace(app=app))
        monkeypatch.setenv("PRAGMATIC_DDD_APP", "shop:app")
        return app

    return define


@pytest.mark.parametrize("command", ["config", "apply", "status", "remove"])
def test_the_connector_needs_an_application_on_a_database_server(cli, deploy, command):
    cli(f"cdc {command}").assert_error(2, "needs --app")
    deploy(sa.create_engine("sqlite:///shop.db"), "relay")
    cli(f"cdc {command}").assert_error(2, "got SQLite")


@pytest.mark.service("postgresql")
def test_unconfirmed_events_are_shown_and_released_without_connect(cli, deploy, tmp_path):
    with own_database("postgresql", tmp_path) as url:
        engine = sa.create_engine(url, poolclass=sa.NullPool)
        app = deploy(engine, "cdc", **{"cdc.database-password": "hunter2"})
        cli("cdc config").assert_error(1, "does not exist")
        app.store.table.metadata.create_all(engine)
        app.store.store([a_message("m1")])
        SqlAlchemyOutboxStore(engine, mode="switching").store([a_message("m2")])

        assert cli("cdc config").json["config"]["database.password"] == "********"
        assert cli("status --json").json["unconfirmed"] == 1
        assert "oldest unconfirmed" in cli("status").out
        cells = cli("list --unconfirmed").out.splitlines()[1].split()
        assert (cells[0], cells[1], cells[-2]) == ("m1", "waiting", "UNCONFIRMED")
        assert len(cli("list --unconfirmed --json").json["messages"]) == 1
        cli("cdc status").assert_error(2, "cdc.connect-url is not set")
        cli("cdc status --wait soon").assert_error(2, "--wait")
        cli("cdc release --yes").assert_error(1, "outbox.mode is cdc")
        cli("cdc remove --yes").assert_error(1, "outbox.mode is cdc")
        deploy(engine, "relay")
        cli("cdc remove --yes").assert_error(1, "cdc release")
        assert cli("cdc release", typed="n\n").code == 1
        assert cli("cdc release --dry-run").out == "would release 1 unconfirmed events\n"
        assert cli("cdc release --yes --json").json["changed"] == 1
        assert cli("status --json").json["pending"] == 2


@pytest.mark.slow
@pytest.mark.service("kafka")
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("database", "driver"),
    [("postgresql", "psycopg"), ("postgresql", "asyncpg"), ("mariadb", "aiomysql")],
)
def test_a_connector_is_applied_checked_and_removed(cli, deploy, outbox, driver, monkeypatch):
    def hide_the_need_for_a_reset(_):
        outbox.cdc._api.resume()
        eventually(lambda: app.cdc.status().is_ready, seconds=60)

    url = outbox.store.engine.url
    engine = outbox.store.engine
    if driver != "psycopg":
        engine = create_async_engine(url.set(drivername=f"{url.get_backend_name()}+{driver}"))
    settings = {"cdc.connect-url": outbox.connect_url, "cdc.database-user": f"{outbox.name}_cdc"}
    app = deploy(engine, "relay", outbox.name, **settings)
    app.store.table.metadata.create_all(outbox.store.engine)

    cli("cdc apply").assert_error(1, "topics create")
    assert cli("topics create --partitions 5").code == 0
    eventually(lambda: "would be created" in cli("cdc apply --dry-run").out)
    assert cli("cdc status").code == 1
    assert cli("cdc apply --json").json["action"] == "created"
    assert cli("cdc status --wait 2min --json").json["state"] == "RUNNING"
    assert cli("cdc apply --reset", typed="n\n").code == 1
    assert cli("cdc apply --reset --yes --json").json["action"] == "reset"
    assert cli("cdc status --wait 2min").code == 0
    outbox.stop()
    with monkeypatch.context() as patch:
        patch.setattr("pragmatic_ddd_cli.cdc.confirm", hide_the_need_for_a_reset)
        assert cli("cdc apply --json").json["action"] == "reset"
    assert cli("cdc status --wait 2min").code == 0
    findings = json.loads(cli("doctor --json").out)["findings"]
    risks = "max_slot_wal_keep_size", "sync_binlog"
    assert all(finding["problem"].startswith(risks) for finding in findings), findings
    outbox.add("1")
    eventually(outbox.sent_ids)
    assert outbox.store.cdc.confirm(outbox.store.cdc.waiting_ids()) == 1
    assert outbox.sent_ids() == ["1"]

    assert cli("cdc remove", typed="n\n").code == 1
    assert cli("cdc remove --yes --json").json["existed"]
    eventually(lambda: "does not exist" in cli("cdc remove").out)
