"""The migration takes the destination from the timer in which earlier formats stored it."""

import datetime as dt
import json

import pytest
import sqlalchemy as sa

from pragmatic_ddd.application.outbox.destination.identity import Destination
from pragmatic_ddd_sqlalchemy.durable.tables import hashed_key
from pragmatic_ddd_sqlalchemy.store.destination_timer import DestinationTimer
from pragmatic_ddd_sqlalchemy.tables import outbox_message
from tests.adapters.cli.test_commands import pytestmark
from tests.support.durable.service import TABLES, rows

__all__ = ["pytestmark"]

MARKER = "(destination)"


def store_timer(database, payload):
    names = ("name", "outbox", "message_id", "event_type", "aggregate_type", "aggregate_id")
    now = dt.datetime.now(dt.UTC)
    insert = TABLES.timers.insert().values(
        owner_key=hashed_key(MARKER, outbox_message.name),
        kind="event",
        payload=payload,
        created_at=now,
        due_at=now,
        **dict.fromkeys(names, MARKER),
    )
    with database.begin() as connection:
        connection.execute(insert)


def read(database, own, subscribers=()):
    with database.begin() as connection:
        return DestinationTimer(outbox_message).destination(connection, own, subscribers)


@pytest.mark.parametrize(
    ("stored", "own", "expected"),
    [
        ("redis:orders", "redis:ordres", ("redis:orders", "shop")),
        ("group:billing", "redis:orders", ("no-broker", "billing")),
        ("in-process", "no-broker", ("no-broker", "shop")),
        ("production", "kafka:orders@production", ("kafka:orders@production", "shop")),
        ("production", "kafka:orders", ("production", "shop")),
        ("broker:nats:orders", "no-broker", ("nats:orders", "shop")),
        ("custom-broker", "nats:orders", ("nats:orders", "shop")),
        ("custom-broker", "no-broker", ("custom", "shop")),
    ],
)
def test_the_stored_destination_wins_over_the_settings(database, stored, own, expected):
    store_timer(database, json.dumps({"present": stored}))

    assert read(database, Destination(own, "shop")) == Destination(*expected)


@pytest.mark.parametrize("stored", [None, "redis:orders"])
def test_the_fence_retires_the_destination_and_is_no_heartbeat(database, stored):
    timer = DestinationTimer(outbox_message)
    if stored is not None:
        store_timer(database, json.dumps({"present": stored}))

    for _ in range(2):
        with database.begin() as connection:
            timer.fence(connection)
            assert timer.lease_renewals(connection) == []

    [(payload,)] = rows(database, "SELECT payload FROM durable_timer")
    record = json.loads(payload)
    assert record["retired"] == stored
    assert "upgrade this process" in record["present"]
    assert list(record["admitted_at"]) == [record["present"]]
    assert max(record["leases"].values()) > dt.datetime(9999, 1, 1, tzinfo=dt.UTC).timestamp()
    assert read(database, Destination("no-broker", "shop")) is None


def test_a_damaged_timer_counts_as_none(database):
    store_timer(database, "{")

    assert read(database, Destination("no-broker", "shop")) is None


@pytest.mark.parametrize(("subscriber", "group"), [("note", "shop"), ("unrelated", "staging")])
def test_the_group_is_the_one_that_has_the_subscribers(deployment, database, subscriber, group):
    deployment.start(deployment.app()).shutdown()
    with database.begin() as connection:
        connection.execute(sa.text("DELETE FROM outbox_destination"))
    store_timer(database, json.dumps({"present": "redis:orders"}))

    assert read(database, Destination("redis:orders", "staging"), [subscriber]).group == group


def test_the_outbox_does_not_move_before_the_migration(deployment, database, call):
    store_timer(database, json.dumps({"present": "redis:orders"}))

    with database.begin() as connection:
        connection.execute(sa.text("DELETE FROM outbox_format"))

    result = call("move-outbox --yes", deployment.app())

    assert (result.code, "pragmatic-ddd migrate" in result.err) == (1, True)
    assert deployment.recorded() == []
