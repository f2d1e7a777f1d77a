"""The relay recovers a killed writer's events, from MariaDB through RocketMQ to a subscriber."""

import secrets

import pytest

from tests.adapters.app.programs.killed_writer import AMOUNTS, ORDER_IDS, service
from tests.adapters.app.shop import Paid, column, database
from tests.support.child import started
from tests.support.waiting import eventually


@pytest.mark.service("mariadb", "rocketmq")
@pytest.mark.timeout(240)
def test_the_relay_delivers_every_event_of_a_killed_writer_in_order(tmp_path):
    name = f"killed-writer-{secrets.token_hex(4)}"
    amounts = {order_id: [] for order_id in ORDER_IDS}
    with database("mysql", tmp_path) as engine:
        worker = service(engine, name, roles="relay,consume")

        @worker.subscriber("journal")
        def record(event: Paid) -> None:
            amounts[int(event.aggregate_id)].append(event.cents)

        worker.create_topics()
        url = engine.url.render_as_string(hide_password=False)
        with started("tests.adapters.app.programs.killed_writer:write", url, name) as writer:
            writer.wait_for_line("committed")
            writer.process.kill()
        statuses = column(engine, "SELECT status FROM outbox_message")
        assert len(statuses) == len(ORDER_IDS) * len(AMOUNTS)
        assert "PROCESSING" in statuses
        assert "SENT" not in statuses

        with worker:
            eventually(lambda: sum(map(len, amounts.values())) >= len(statuses), seconds=100)

    assert amounts == dict.fromkeys(ORDER_IDS, AMOUNTS)
