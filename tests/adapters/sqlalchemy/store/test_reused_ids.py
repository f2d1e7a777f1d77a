"""After a failover to a lagging replica, a new message can get the row id of a lost one."""

import datetime as dt
import threading
from unittest import mock

import attrs
import pytest

from pragmatic_ddd.application.outbox import EagerOutboxPublisher, OutboxRelay, OutboxRelayConfig
from pragmatic_ddd.errors import OutboxStoreError
from pragmatic_ddd.ports import OutboxStatus
from pragmatic_ddd.testing.faults import ScriptedPublisher, waits_for
from pragmatic_ddd.testing.messages import a_message
from pragmatic_ddd_cdc.postgresql import PostgresLog
from pragmatic_ddd_cdc.read_back import Routes
from pragmatic_ddd_cdc.rounds import Rounds
from pragmatic_ddd_cdc.transaction_log import LogState
from pragmatic_ddd_sqlalchemy import SqlAlchemyOutboxStore
from tests.support.databases import EVERY_DATABASE, outbox_database
from tests.support.outbox_builders import DEADLINE, eventually, sent_by, status
from tests.support.sqlalchemy.outboxes import engine_of


@pytest.fixture
def outbox(request, tmp_path):
    with outbox_database(engine_of(getattr(request, "param", "sqlite"), tmp_path)) as database:
        yield database


def test_a_slow_send_does_not_confirm_the_message_that_took_its_row_id(outbox):
    store = outbox.store()
    gate = threading.Event()
    publisher = ScriptedPublisher()
    publisher.on("lost", waits_for(gate, DEADLINE))
    short = dt.timedelta(milliseconds=50)
    config = OutboxRelayConfig(send_timeout=short, poll_interval=short)
    (lost,) = store.store([a_message("lost", of="1")])

    with OutboxRelay(store=store, publisher=publisher, config=config):
        eventually(lambda: publisher.tried)
        with outbox.engine.begin() as connection:
            connection.execute(outbox.table.delete())
            connection.exec_driver_sql("DELETE FROM sqlite_sequence")
        (new,) = store.store([a_message("new", of="2")])
        eventually(lambda: status(store, "new") is not OutboxStatus.PENDING)
        gate.set()
        eventually(lambda: status(store, "new") is OutboxStatus.SENT)

    assert new.id == lost.id
    assert "new" in sent_by(publisher)


def test_the_eager_publisher_releases_the_row_of_another_aggregate(outbox):
    store = outbox.store()
    (new,) = store.store([a_message("new", of="2")])
    lost = attrs.evolve(new, message=a_message("lost", of="1"))

    def was_claimed():
        with outbox.engine.connect() as connection:
            return connection.execute(outbox.table.select()).one().claimed_at is not None

    with EagerOutboxPublisher(store=store, publisher=ScriptedPublisher()) as eager:
        eager.announce([lost], None)
        eventually(was_claimed)

    assert status(store, "new") is OutboxStatus.PENDING


@pytest.mark.parametrize("outbox", EVERY_DATABASE[1:], indirect=True)
def test_a_cdc_round_confirms_rows_only_on_the_server_whose_log_it_read(outbox):
    store = SqlAlchemyOutboxStore(outbox.engine, outbox.table, mode="cdc")
    store.store([a_message()])
    if outbox.engine.dialect.name == "postgresql":
        current = PostgresLog.of(store, "shop").state().identity
    else:  # this server has no binary log
        with outbox.engine.connect() as connection:
            _, server_id = connection.exec_driver_sql("SHOW VARIABLES LIKE 'server_id'").one()
        current = (int(server_id), "binlog")

    def confirm(identity):
        state = LogState(identity=identity, end=1)
        log = mock.Mock(state=lambda: state)
        api = mock.Mock(settings=mock.Mock(read_back=False))
        rounds = Rounds(store, api, reader=mock.Mock(), metrics=mock.Mock())
        return sum(
            rounds.run(
                log=log,
                state=state,
                sent=2,
                is_past_snapshot=False,
                routes=Routes({}, {}),
                own_work=None,
            )
            for _ in range(2)
        )

    with pytest.raises(OutboxStoreError, match="failed over"):
        confirm(("the former primary",))
    assert confirm(current) == 1
