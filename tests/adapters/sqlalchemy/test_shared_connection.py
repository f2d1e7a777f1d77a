"""A relay whose store shares its only connection with the handlers."""

import time

import pytest

from pragmatic_ddd.application.outbox import OutboxRelay, OutboxRelayConfig
from pragmatic_ddd.testing.faults import ScriptedPublisher
from pragmatic_ddd_sqlalchemy import SqlAlchemyOutboxStore, create_memory_engine
from tests.unit.application.outbox.builders import a_message, seconds


@pytest.mark.parametrize(("run", "threads"), [(OutboxRelay.run, 1), (OutboxRelay.run_once, 4)])
def test_the_transaction_of_a_slow_handler_is_not_rolled_back(run, threads, request):
    engine = create_memory_engine()
    request.addfinalizer(engine.dispose)
    store, publisher = SqlAlchemyOutboxStore(engine), ScriptedPublisher(side_by_side=threads)
    store.table.create(engine)
    store.store([a_message("first", of="a"), a_message("slow", of="a")])
    config = OutboxRelayConfig(send_timeout=seconds(0.05))
    relay = OutboxRelay(store=store, publisher=publisher, config=config)

    def handle(_, confirm):
        relay.stop()
        with engine.begin() as connection:
            connection.exec_driver_sql("CREATE TABLE effect AS SELECT 7")
            time.sleep(0.5)
        return confirm()

    publisher.on("slow", handle)
    run(relay)

    with engine.connect() as connection:
        assert connection.exec_driver_sql("SELECT * FROM effect").scalar() == 7
