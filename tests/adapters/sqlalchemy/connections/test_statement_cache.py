"""The engine's cache of compiled statements is the application's, so sessions must not fill it."""

import pytest
import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.connections.timeouts import Checkout
from tests.adapters.sqlalchemy.durable.test_drivers import DRIVERS
from tests.adapters.sqlalchemy.test_errors_drivers import run
from tests.support.databases import own_database

SERVER_DRIVERS = [
    pytest.param(server, scheme, marks=pytest.mark.service(server), id=scheme)
    for server in ("postgresql", "mariadb")
    for scheme in DRIVERS[server]
]


@pytest.mark.parametrize(("server", "scheme"), SERVER_DRIVERS)
def test_a_new_connection_adds_nothing_to_the_statement_cache(server, scheme, tmp_path):
    pytest.importorskip(DRIVERS[server][scheme])
    own_id = sa.func.pg_backend_pid() if server == "postgresql" else sa.func.connection_id()

    def cache_size_after_a_connection(engine):
        checkout = Checkout(engine, timeout_seconds=30)
        with engine.connect() as connection:
            checkout.pin(connection)
            if engine.driver != "mysqlconnector":  # the library does not identify its sessions
                assert checkout.session.id == connection.scalar(sa.select(own_id))
        return len(engine._compiled_cache)

    def cache_sizes(engine):
        return {cache_size_after_a_connection(engine) for _ in range(3)}

    with own_database(server, tmp_path) as url:
        assert len(run(sa.make_url(url), scheme, cache_sizes, poolclass=sa.NullPool)) == 1
