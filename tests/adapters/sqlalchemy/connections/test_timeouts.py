"""Store calls of the relay and the eager publisher on connections that have gone silent."""

import contextlib

import attrs
import pytest
import sqlalchemy as sa

from pragmatic_ddd.application.outbox import OutboxRelay, OutboxRelayConfig
from pragmatic_ddd.errors import OutboxStoreError
from pragmatic_ddd.testing.faults import ScriptedPublisher
from pragmatic_ddd_sqlalchemy.backends.interfaces.server import optional_statements
from pragmatic_ddd_sqlalchemy.backends.selection import server_of
from pragmatic_ddd_sqlalchemy.connections.timeouts import _session_of, _terminate
from tests.acceptance.faults.silent_database import MOMENTS, play
from tests.support import servers
from tests.support.databases import mariadb_engine, outbox_database
from tests.support.outbox_builders import a_message, eventually, seconds
from tests.support.sqlalchemy.gated_store import behind_a_gate

_CONFIG = OutboxRelayConfig(
    store_timeout=seconds(0.5), lease=seconds(20), poll_interval=seconds(0.1)
)


def on(driver, *values):
    service = "mariadb" if driver == "pymysql" else "postgresql"
    return pytest.param(driver, *values, marks=pytest.mark.service(service))


@pytest.fixture
def outbox(driver):
    if driver == "pymysql":
        engine = mariadb_engine()
    else:
        url = sa.make_url(servers.postgresql_url())
        engine = sa.create_engine(url.set(drivername=f"postgresql+{driver}"))
    with outbox_database(engine) as database:
        yield database


@pytest.mark.parametrize(
    ("driver", "moment"),
    [
        *(on(driver, moment) for driver in ("psycopg", "pymysql") for moment in MOMENTS),
        on("psycopg2", "claim"),
        on("pg8000", "claim"),
    ],
)
def test_sending_resumes_after_the_whole_pool_goes_silent(outbox, moment, caplog):
    assert play(outbox, moment, _CONFIG)["problems"] == []
    assert "(outbox.store-timeout); reconnecting" in caplog.text


@pytest.mark.parametrize("driver", [on("psycopg"), on("pymysql")])
def test_a_single_round_that_times_out_leaves_no_rows_locked(outbox):
    direct = outbox.store()
    direct.store([a_message()])
    with behind_a_gate(outbox) as (gate, store):
        gate.drop_open_connections(at_request=MOMENTS["claim"])
        config = attrs.evolve(_CONFIG, store_timeout=seconds(2))

        with pytest.raises(OutboxStoreError):
            OutboxRelay(store=store, publisher=ScriptedPublisher(), config=config).run_once()

        eventually(lambda: direct.claim_pending(batch_size=1, lease=config.lease))


@pytest.mark.parametrize("driver", [on("psycopg"), on("pymysql"), on("pg8000")])
def test_connecting_to_a_server_that_never_responds_times_out(outbox):
    with behind_a_gate(outbox) as (gate, store):
        store.engine.dispose()
        relay = OutboxRelay(store=store, publisher=ScriptedPublisher(), config=_CONFIG)

        with gate.silent(), pytest.raises(OutboxStoreError):
            relay.run_once()

        assert store.engine.pool.checkedout() == 0


@pytest.mark.parametrize("driver", [on("pymysql"), on("pg8000")])
def test_the_application_has_no_timeout_on_a_connection_that_the_relay_opened(outbox, driver):
    config = attrs.evolve(_CONFIG, store_timeout=seconds(2))

    def opens_a_connection():
        outbox.engine.dispose()
        relay = OutboxRelay(store=outbox.store(), publisher=ScriptedPublisher(), config=config)
        with contextlib.suppress(OutboxStoreError):  # a slow machine can exceed the store timeout
            relay.run_once()
            return True
        return False

    eventually(opens_a_connection)

    with outbox.engine.connect() as connection:
        sleep = "SLEEP" if driver == "pymysql" else "pg_sleep"
        assert connection.exec_driver_sql(f"SELECT 7, {sleep}(2.3)").scalar() == 7


@pytest.mark.parametrize("driver", [on("psycopg"), on("pymysql"), on("psycopg2"), on("pg8000")])
def test_a_session_that_has_reused_the_id_of_a_lost_one_is_not_terminated(outbox):
    with outbox.engine.connect() as other, outbox.engine.connect() as own:
        _terminate(own, attrs.evolve(_session_of(other), marker="before the failover"))

        assert other.exec_driver_sql("SELECT 7").scalar() == 7


@pytest.mark.service("mariadb")
def test_terminating_a_session_that_has_just_ended_logs_no_warning(caplog):
    engine = sa.create_engine(servers.mariadb_url(), poolclass=sa.NullPool)
    with engine.connect() as connection, optional_statements(connection, "terminate"):
        assert not server_of(engine.dialect).terminate(connection, 2_000_000_000)

    assert not caplog.records
