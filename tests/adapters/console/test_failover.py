"""The console while its pooled connections lead to a frozen server."""

import pytest

from pragmatic_ddd_console import workers
from tests.support.console_visitor import visitor_of
from tests.support.databases import outbox_database, postgresql_engine
from tests.support.outbox_builders import eventually
from tests.support.sqlalchemy.gated_store import behind_a_gate

pytestmark = pytest.mark.service("postgresql")


def test_a_page_that_times_out_releases_its_silent_connection(monkeypatch):
    with outbox_database(postgresql_engine()) as outbox, behind_a_gate(outbox) as (gate, store):
        visitor = visitor_of(store)
        gate.drop_open_connections()

        with monkeypatch.context() as patch:
            patch.setattr(workers, "_READ_TIMEOUT_SECONDS", 1)
            assert visitor.get("/").is_server_error

        eventually(lambda: store.engine.pool.checkedout() == 0)
        assert visitor.get("/").is_success
