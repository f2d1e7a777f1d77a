"""A command does not take a table for empty if MySQL hides it from a user without a grant."""

import pytest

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
