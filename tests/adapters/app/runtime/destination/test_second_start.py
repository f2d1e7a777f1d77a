"""A refused hand-wired program sends its own commits. Those receipts must not admit it later."""

import datetime as dt

import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd.application.outbox import EagerOutboxPublisher, EventEncoding, OutboxRelay
from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd_local import InMemoryEventManager
from pragmatic_ddd_orjson import EventTypeRegistry, OrjsonEventSerializer
from pragmatic_ddd_sqlalchemy import SqlAlchemyOutbox, SqlAlchemyOutboxStore, make_sqlite_safe
from pragmatic_ddd_sqlalchemy.store.destination import DestinationRow
from pragmatic_ddd_sqlalchemy.tables import outbox_message
from tests.support.durable.service import Step, change, on_every_database
from tests.support.waiting import eventually

pytestmark = pytest.mark.service("redis")

A_MINUTE = dt.timedelta(minutes=1)
TO_SHOP = "1-0 on shop{suffix}"
TO_BILLING = "1-0 on billing{suffix}"


def add_row(deployment, minutes_ago, receipt=None, *, sent_minutes_ago=None):
    """Store a row of the past, which is waiting unless it has a receipt."""
    label = deployment.add_waiting_row(is_due=False)
    now = dt.datetime.now(dt.UTC)
    values = {"created_at": now - minutes_ago * A_MINUTE}
    if receipt is not None:
        values["status"] = "SENT"
        values["sent_at"] = now - (sent_minutes_ago or minutes_ago) * A_MINUTE
        values["receipt"] = receipt.format(suffix=deployment.suffix)
    change(deployment.database, outbox_message, outbox_message.c.aggregate_id == label, **values)
    return label


def copy_row(deployment, label, count):
    row = deployment.row(label)._asdict()
    del row["id"]
    copies = [row | {"message_id": f"copy-{n}", "aggregate_id": f"copy-{n}"} for n in range(count)]
    with deployment.database.begin() as connection:
        connection.execute(sa.insert(outbox_message), copies)


@pytest.fixture(params=["with the table", "without the table"])
def is_admitted(request, deployment):
    by_hand = request.param == "without the table"  # an Application needs it
    if by_hand:
        # Later tests share a server's database.
        deployment.execute("ALTER TABLE durable_timer RENAME TO hidden")
        deployment.running.callback(
            deployment.execute, "ALTER TABLE hidden RENAME TO durable_timer"
        )
    return lambda program: deployment.try_start(program, by_hand=by_hand) is not None


@on_every_database
def test_it_is_refused_while_the_same_rows_wait(deployment, is_admitted):
    add_row(deployment, 30, TO_SHOP)
    add_row(deployment, 20)
    copy_row(deployment, add_row(deployment, 10, TO_BILLING), 150)

    assert not is_admitted("redis:billing")
    with deployment.database.connect() as connection:
        shown_by_status = DestinationRow(outbox_message).read(connection).record.present
    assert shown_by_status == f"redis:shop{deployment.suffix}"
    assert is_admitted("redis:shop")


def test_a_real_stray_is_refused_at_each_start(deployment, is_admitted):
    def run_stray():
        store = SqlAlchemyOutboxStore(make_sqlite_safe(deployment.new_engine()))
        serializer = OrjsonEventSerializer(EventTypeRegistry(Step))
        events = InMemoryEventManager(serializer)
        events.register_subscriber("note", Step, lambda _: None)
        engine = store.engine
        eager = EagerOutboxPublisher(store=store, publisher=events)
        encoding = EventEncoding(serializer=serializer)
        outbox = SqlAlchemyOutbox(store=store, encoding=encoding, eager=eager)
        outbox.attach(engine)
        label = next(labels)
        with events, eager:
            with pytest.raises(ConfigurationError, match="sends to redis:shop"):
                OutboxRelay(store=store, publisher=events).run_once()
            with orm.Session(engine) as session, session.begin():
                outbox.recorder(session).record(
                    "order", label, Step(aggregate_id=label, label=label)
                )
            eventually(lambda: deployment.row(label).status == "SENT")

    labels = iter("WXYZ")
    deployment.serve("redis:shop", by_hand=True).shutdown()

    # Production sends the first row in between, so the stray's receipts precede the second.
    for _ in range(2):
        waiting = deployment.commit(deployment.hand_wired("redis:shop", is_eager=False))
        run_stray()
        run_stray()
        with deployment.hand_wired("redis:shop"):
            assert deployment.arrival(waiting) == "redis:shop"


def test_a_service_restarts_after_removing_its_topic_for_one_event(deployment):
    add_row(deployment, 30, TO_BILLING)
    add_row(deployment, 20, TO_SHOP)
    add_row(deployment, 15, TO_BILLING)
    add_row(deployment, 10)
    deployment.execute("DROP TABLE durable_timer")

    assert deployment.try_start("redis:shop", by_hand=True) is not None


@on_every_database
def test_a_successor_restarts_in_the_middle_of_its_first_commit(deployment, is_admitted):
    add_row(deployment, 30, TO_SHOP)
    sent = deployment.row(add_row(deployment, 20, TO_BILLING))
    is_waiting = outbox_message.c.aggregate_id == add_row(deployment, 20)
    change(deployment.database, outbox_message, is_waiting, created_at=sent.created_at)

    assert is_admitted("redis:billing")


def test_it_takes_over_once_they_are_sent(deployment, is_admitted):
    add_row(deployment, 30, TO_SHOP)
    add_row(deployment, 10, TO_BILLING)
    add_row(deployment, 20, TO_SHOP, sent_minutes_ago=5)

    assert is_admitted("redis:billing")


def test_a_busy_successor_restarts_with_its_own_waiting_row(deployment, is_admitted):
    add_row(deployment, 30, TO_SHOP)
    add_row(deployment, 20, TO_BILLING)
    add_row(deployment, 15)
    copy_row(deployment, add_row(deployment, 10, TO_BILLING), 150)

    assert is_admitted("redis:billing")


def test_a_successor_restarts_while_it_drains_the_backlog(deployment, is_admitted):
    add_row(deployment, 30, TO_SHOP)
    add_row(deployment, 20, TO_BILLING, sent_minutes_ago=1)
    add_row(deployment, 15)

    assert is_admitted("redis:billing")
