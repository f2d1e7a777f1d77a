"""What ``status`` and ``doctor`` say about a subscriber whose worker is missing or crashes."""

import datetime as dt
import json
import re

import attrs
import pytest
import sqlalchemy as sa

from pragmatic_ddd.ports.deliveries import Registration
from pragmatic_ddd.testing.messages import A_MINUTE, a_message, delivered, failed
from pragmatic_ddd_sqlalchemy import SqlAlchemyOutboxStore, outbox_table
from pragmatic_ddd_sqlalchemy.operations.heartbeats import SERVED_WITHIN
from tests.support.durable.service import (
    HOUR,
    TABLES,
    change,
    on_every_database,
    pass_time,
)
from tests.support.durable.store_steps import claim, events


def miss_heartbeats(shop):
    served_at = shop.app.operations.database_time() - SERVED_WITHIN
    change(shop.engine, TABLES.subscriptions, served_at=served_at)


def store_unsent(shop, *event_types):
    for number, event_type in enumerate(event_types):
        message = a_message(of=f"{event_type}-{number}")
        shop.app.store.store([attrs.evolve(message, event_type=event_type)])


@on_every_database
def test_each_subscriber_counts_the_unsent_events_with_its_names(shop):
    shop.store.register([Registration(subscriber="ship", event_type="echo")])
    shop.store.register([Registration(subscriber="mail", event_type="letter")])
    outbox = shop.app.store
    store_unsent(shop, "step", "step", "step")
    sent, dead, _ = outbox.claim_pending(batch_size=3, lease=A_MINUTE)
    outbox.mark_sent(delivered(sent))
    outbox.mark_failed(failed(dead))
    shop.backdate(outbox.table, "created_at")
    store_unsent(shop, "step", "echo", "other")

    mail, ship = shop.app.subscribers.status()

    assert (ship.in_outbox, ship.pending) == (3, 0)
    assert HOUR - A_MINUTE < ship.oldest_in_outbox_age < 2 * HOUR
    assert (mail.in_outbox, mail.oldest_in_outbox_age) == (0, dt.timedelta())


def test_subscribers_have_a_status_without_the_outbox_table(shop):
    missing = SqlAlchemyOutboxStore(shop.engine, table=outbox_table(sa.MetaData(), "missing"))

    (ship,) = attrs.evolve(shop.app.subscribers, store=missing).status()

    assert (ship.name, ship.in_outbox) == ("ship", 0)


@pytest.mark.parametrize(("unsent", "activity"), [(0, "active"), (2, "no_worker")])
def test_a_missing_worker_is_reported_but_fails_no_check(shop, cli, unsent, activity):
    store_unsent(shop, *["step"] * unsent)
    doctor = "doctor --strict --skip isolation --database"
    assert "no worker" not in cli("status --database", shop.url).out + cli(doctor, shop.url).out

    miss_heartbeats(shop)

    status = cli("status --check --database", shop.url)
    assert status.code == 0
    assert re.search(rf"^ship +{unsent} +0 .* no worker$", status.out, re.MULTILINE)
    (ship,) = json.loads(cli("status --json --database", shop.url).out)["subscribers"]
    assert (ship["has_worker"], ship["in_outbox"], ship["activity"]) == (False, unsent, activity)
    checks = cli(doctor, shop.url)
    assert checks.code == 0
    assert "note: no worker has run 1 subscriber" in checks.out
    assert f"ship (0 pending, {unsent} in the outbox)" in checks.out


def test_a_paused_subscriber_also_shows_its_missing_worker(shop, cli):
    shop.ship.pause()
    miss_heartbeats(shop)

    assert "paused; no worker" in cli("status --database", shop.url).out


def test_doctor_has_one_note_for_many_subscribers_and_names_the_busiest(shop, cli):
    idle = [Registration(subscriber=f"idle-{number}", event_type="echo") for number in range(9)]
    shop.store.register(idle)
    store_unsent(shop, "step")
    miss_heartbeats(shop)

    (note,) = json.loads(cli("doctor --json --database", shop.url).out)["notes"]

    assert note["check"] == "deliveries"
    assert re.search(r"10 subscribers .*s: ship .*, and 5 more$", note["problem"])


def test_an_event_whose_worker_keeps_crashing_is_reported(shop, cli):
    shop.store.store(events("a1"))
    claim(shop.store)
    change(shop.engine, TABLES.deliveries, is_started=1)
    pass_time(shop.engine)

    assert shop.app.subscribers.status()[0].suspects == ("a1",)
    assert "suspected of crashing a worker: 1" in cli("status --database", shop.url).out
    assert "crashed repeatedly, such as a1" in cli("doctor --database", shop.url).out
