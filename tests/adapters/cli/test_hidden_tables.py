"""A command does not take a table for empty if MySQL hides it from a user without a grant."""

import pytest

from tests.adapters.app.runtime.own_work.service import execute
from tests.adapters.app.runtime.own_work.test_grants import (
    database,
    engine_with,
    on_servers,
    own_mariadb,
)
from tests.adapters.sqlalchemy.operations.jobs.receipts import Receipts, SendReceipt
from tests.support.durable.service import HOUR, rows

__all__ = ["database", "engine_with", "own_mariadb"]

pytestmark = pytest.mark.filterwarnings("ignore:'click[.]:DeprecationWarning")

on_mariadb = pytest.mark.parametrize(
    "database",
    [pytest.param("mariadb", marks=[pytest.mark.service("mariadb"), pytest.mark.slow])],
    indirect=True,
)


@pytest.fixture
def receipts(database):
    service = Receipts(database)
    yield service
    service.app.store.close()


@on_servers
def test_an_erasure_fails_if_it_cannot_reach_the_cancelled_timers(receipts, engine_with, cli):
    receipts.enqueue(SendReceipt(aggregate_id="ann", order_id=1))
    receipts.work()
    job_id = receipts.enqueue(SendReceipt(aggregate_id="ann", order_id=2), after=HOUR)
    receipts.jobs.cancel([job_id], by="bob", reason="wrong")
    others = {table.name for table in receipts.app.tables} - {"durable_cancellation"}
    engine = engine_with(dict.fromkeys(others, "SELECT, INSERT, UPDATE, DELETE"))
    url = engine.url.render_as_string(hide_password=False)

    result = cli("history erase shop.send-receipt ann --reason request --yes --database", url)

    assert len(rows(receipts.app.engine, "SELECT payload FROM durable_cancellation")) == 1
    result.assert_error(1, "durable_cancellation")


@on_mariadb
def test_an_erasure_does_not_pass_over_a_hidden_table(receipts, database, engine_with, cli):
    receipts.enqueue(SendReceipt(aggregate_id="ann", order_id=1))
    receipts.work()

    def erase(*tables):
        engine = engine_with(dict.fromkeys(tables, "SELECT, INSERT, UPDATE, DELETE"))
        url = engine.url.render_as_string(hide_password=False)
        return cli("history erase shop.send-receipt ann --reason r --yes --json --database", url)

    def hidden_in(result):
        return [place for place in result.json["not_erased"] if "no grant" in place]

    erase("outbox_message").assert_error(1, "outbox_destination")
    erase("outbox_message", "outbox_destination").assert_error(1, "durable_")
    [archive] = hidden_in(erase(*(table.name for table in receipts.app.tables)))
    assert "archive" in archive
    assert hidden_in(erase("*")) == []

    execute(database, "UPDATE outbox_destination SET consumer_group = NULL")  # wired by hand
    assert hidden_in(erase("outbox_message", "outbox_destination")) == [archive]
    execute(database, "DELETE FROM outbox_destination")
    assert len(hidden_in(erase("outbox_message", "outbox_destination"))) == 2


@on_servers
def test_dead_letters_does_not_count_a_hidden_table(receipts, engine_with, cli, monkeypatch):
    receipts.enqueue(SendReceipt(order_id=-1))
    receipts.work()
    engine = engine_with(dict.fromkeys(["outbox_message", "outbox_destination"], "SELECT"))
    monkeypatch.setitem(globals(), "APP", Receipts(engine).app)

    result = cli(f"dead-letters list --app {__name__}:APP")

    result.assert_error(2, "for those in the database, run")


@on_servers
def test_a_history_without_the_deliveries_does_not_look_complete(receipts, engine_with, cli):
    receipts.enqueue(SendReceipt(aggregate_id="ann", order_id=-1))
    receipts.work()
    engine = engine_with(dict.fromkeys(["outbox_message", "outbox_destination"], "SELECT"))
    url = engine.url.render_as_string(hide_password=False)

    result = cli("history show ann --json --database", url)

    if engine.name == "postgresql":
        result.assert_error(1, "permission denied")
    else:
        assert result.json["is_partial"]
        assert "may not read" in result.err
