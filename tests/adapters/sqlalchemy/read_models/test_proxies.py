"""A load behind a MySQL proxy that drops the isolation level."""

import contextlib

import pytest
import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.deliveries.transactions import DeliveryTransactions
from tests.adapters.sqlalchemy.backends.mysql.test_proxies import proxied
from tests.adapters.sqlalchemy.read_models.journal import TABLES, a_loader, run
from tests.adapters.sqlalchemy.read_models.test_erased_events import erase
from tests.support.databases import EVERY_DATABASE
from tests.support.durable.service import HOUR, PATIENCE, notes, publish

__all__ = ["proxied"]

pytestmark = pytest.mark.parametrize("database", EVERY_DATABASE[2:], indirect=True)


def test_loading_an_erased_event_keeps_a_live_one_that_is_newer_than_the_snapshot(
    database, app, proxied
):
    run(app, "a1")
    erase(app, "a")
    app.read_models.rebuild("journal")
    live_labels = ["a2"]

    @sa.event.listens_for(proxied, "before_cursor_execute", named=True)
    def store_live_event(statement, **_):
        if "INSERT INTO durable_queue" in statement and live_labels:
            publish(app, live_labels.pop())
            assert app.wait_until_idle(PATIENCE)

    with contextlib.ExitStack() as stack:
        transactions = DeliveryTransactions(proxied, TABLES, HOUR)
        stack.callback(transactions.close)
        app.start(subscribers=["mail"])
        stack.callback(app.shutdown)
        assert a_loader(app, transactions).run()

    with database.connect() as connection:
        assert connection.scalars(sa.select(TABLES.queues.c.subscriber)).all() == ["journal"]
    run(app)
    assert notes(database) == ["a2"]
