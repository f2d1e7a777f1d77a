"""What the commands explain about CDC. Tests with a connector are in cdc/test_commands.py."""

import pytest
import sqlalchemy as sa

from pragmatic_ddd.testing.messages import a_message
from pragmatic_ddd_cdc import CdcStatus
from pragmatic_ddd_cli.cdc import _problems
from pragmatic_ddd_sqlalchemy import SqlAlchemyOutboxStore, durable_tables, outbox_table
from tests.adapters.cdc.test_commands import deploy
from tests.adapters.cli.test_commands import cli, pytestmark
from tests.support import servers
from tests.support.databases import own_database
from tests.support.tcp_gate import TcpGate

__all__ = ["cli", "deploy", "pytestmark"]


@pytest.fixture
def engine(tmp_path):
    with own_database("postgresql", tmp_path) as url:
        engine = sa.create_engine(url, poolclass=sa.NullPool)
        metadata = sa.MetaData()
        outbox_table(metadata)
        durable_tables(metadata)
        metadata.create_all(engine)
        yield engine


@pytest.mark.service("postgresql")
def test_status_refers_to_the_connector_only_if_events_wait_for_it(cli, deploy, engine):
    deploy(engine, "cdc")
    assert "cdc status" not in cli("status").err

    SqlAlchemyOutboxStore(engine, mode="cdc").store([a_message("m1")])

    assert "`pragmatic-ddd cdc status`" in cli("status").err


@pytest.mark.service("postgresql")
def test_a_wait_prints_its_reason_once(cli, deploy, engine):
    url = sa.make_url(servers.postgresql_url())
    with TcpGate((url.host, url.port)) as gate, gate.shut():
        deploy(engine, "cdc", **{"cdc.connect-url": f"http://127.0.0.1:{gate.port}"})
        result = cli("cdc status --wait 1500ms")

    waiting, error = result.err.splitlines()
    assert result.code == 1
    assert waiting.startswith("waiting: cannot reach Kafka Connect")
    assert error.startswith("error: cannot reach Kafka Connect")


@pytest.mark.parametrize("is_streaming", [True, False])
def test_a_connector_that_is_not_ready_always_has_a_reason(is_streaming):
    status = CdcStatus(
        name="shop",
        state="RUNNING",
        worker="connect:8083",
        is_streaming=is_streaming,
        retained_bytes=None,
        problems=(),
    )

    assert bool(_problems(status)) is not is_streaming
