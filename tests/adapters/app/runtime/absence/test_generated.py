"""Random absences of a worker, compared with a service whose broker forgets nothing.

Each subscriber gets the same events, once and in order, or the consumer refuses loudly. The stories
stay within the guarantee: they leave out the losses that ``docs/limits/data-loss.md`` lists.
"""

import concurrent.futures
import contextlib
import datetime as dt
import itertools
import random
from unittest import mock

import attrs
import pytest
import sqlalchemy as sa

from pragmatic_ddd.errors import OutboxStoreError
from pragmatic_ddd_app.runtime import missed_events
from pragmatic_ddd_sqlalchemy.deliveries.store import SqlAlchemyDeliveryStore
from pragmatic_ddd_sqlalchemy.operations import OutboxOperations
from pragmatic_ddd_sqlalchemy.tables import outbox_message
from tests.adapters.app.runtime.absence.shop import DAY, WEEK, Invoice, Shop
from tests.support.durable.service import HOUR, TABLES, Echo, Step, change, on_every_database
from tests.support.waiting import eventually

pytestmark = [pytest.mark.service("redis"), on_every_database]

_MINUTE = dt.timedelta(minutes=1)
_MEANWHILE = (
    "purge",
    "equal times",
    "some subscribers",
    "lagging subscriber",
    "add subscriber",
    "remove subscriber",
    "second group",
    "resend",
    "erase",
)


@attrs.frozen
class Story:
    """Events are ``history`` (handled), ``backlog`` (unread at the stop), ``missed``, ``later``."""

    outbox_retention: dt.timedelta
    retention: dt.timedelta
    history: list
    backlog: list
    lag: dt.timedelta
    missed: list
    absence: dt.timedelta
    meanwhile: list
    forgets: str
    kept_share: float
    start: str
    later: list


def a_story(seed):
    choose = random.Random(seed)
    numbers = itertools.count()

    def events(count, kinds=(Step, Echo, Invoice)):
        kinds = choose.choices(kinds, k=count)
        return [(kind, f"{choose.choice('abc')}{next(numbers)}") for kind in kinds]

    def one_of_each(kinds):
        return [(kind, f"a{next(numbers)}") for kind in kinds]

    # The other names, and perhaps their subscribers, have no delivery before the absence.
    known = choose.sample([Step, Echo, Invoice], k=choose.randint(1, 3))

    outbox_retention = choose.choice([DAY, WEEK])
    retention = choose.choice([outbox_retention, 2 * WEEK])
    thresholds = [retention / 2, outbox_retention, retention]
    absences = [limit + side * _MINUTE for limit in thresholds for side in (-1, 1)]
    gaps = [_MINUTE, retention / 4, retention / 2 + _MINUTE, retention + _MINUTE]
    forgets = ("everything", "a prefix", "the position", "nothing", "both")[seed % 5]
    meanwhile = [action for action in _MEANWHILE if choose.random() < 0.35]
    if forgets == "the position" and "add subscriber" in meanwhile:
        meanwhile.remove("add subscriber")  # it would get the old events, as after a rewind
    return Story(
        outbox_retention=outbox_retention,
        retention=retention,
        history=[
            (events(3, known) + one_of_each(known), choose.choice(gaps))
            for _ in range(choose.randint(0, 2))
        ]
        + [(one_of_each(known), _MINUTE)],
        backlog=events(choose.choice([0, 4, 8])),
        lag=choose.choice([_MINUTE, 29 * _MINUTE, 31 * _MINUTE, 5 * HOUR]),
        missed=events(8),
        absence=choose.choice([HOUR + _MINUTE, 6 * WEEK, *absences]),
        meanwhile=meanwhile,
        forgets=forgets,
        kept_share=choose.random(),
        start=choose.choice(["once", "interrupted", "concurrent"]),
        later=events(4),
    )


def play(shop, story, *, is_reference):
    """Return whether the consumer has refused. For the reference, nothing ages or is forgotten."""
    pass_time = (lambda _: None) if is_reference else shop.pass_time
    shop.settings["durable.retention"] = f"{story.retention.total_seconds():.0f}s"
    shop.settings["outbox.retention"] = f"{story.outbox_retention.total_seconds():.0f}s"
    for events, gap in story.history:
        shop.send_all(events)
        with shop.app(roles="consume") as worker:
            shop.drain(worker)
            shop.purge_deliveries(worker)
        pass_time(gap)
    if story.backlog:
        shop.send_all(story.backlog)
        pass_time(story.lag)
        shop.app({"durable.receive": False}).start(roles="consume")
        shop.stop_all()
    shop.send_all(story.missed[:4])
    if "some subscribers" in story.meanwhile:
        shop.work(subscribers=["invoices"])
    change_the_service(shop, story)
    since = OutboxOperations(shop.store).database_time()
    shop.send_all(story.missed[4:])
    change_the_rows(shop, story, since)
    pass_time(story.absence)
    if not is_reference:
        if "purge" in story.meanwhile:
            shop.purge_outbox(story.outbox_retention, batch_size=3)
        forget(shop, story)
    shop.send_all(story.later[:2])
    if "lagging subscriber" in story.meanwhile:
        shop.heartbeat("ledger")
        nightly = shop.app(roles="consume")
        nightly.start(subscribers=["invoices"])
        eventually(lambda: shop.is_read() or is_refusing(nightly))
        shop.stop_all()
    workers = start(shop, story.start)
    shop.purge_deliveries(workers[0])
    shop.send_all(story.later[2:])
    eventually(lambda: shop.is_read() or any(map(is_refusing, workers)))
    has_refused = not shop.is_read()
    if not has_refused:
        shop.drain(workers[0])
    shop.stop_all()
    return has_refused


def change_the_service(shop, story):
    if "add subscriber" in story.meanwhile:
        shop.subscribers["audit"] = [Step]
    if "remove subscriber" in story.meanwhile:  # its subscription stays behind
        del shop.subscribers["mail"]
    if "second group" in story.meanwhile:
        with mock.patch.multiple(shop, group="stock", subscribers={"stock": [Step]}):
            shop.app({"durable.served-elsewhere": "shop"}).start(roles="write")
            shop.stop_all()


def change_the_rows(shop, story, since):
    operations = OutboxOperations(shop.store)
    if "resend" in story.meanwhile:
        operations.resend(since=since, allow_repeats=True)
        shop.send_all([])
    if "equal times" in story.meanwhile:
        now = operations.database_time()
        is_recent = outbox_message.c.sent_at > since
        change(shop.engine, outbox_message, is_recent, sent_at=now)
    if "erase" in story.meanwhile:
        shop.send("z0")
        with shop.app(roles="write") as app:
            app.history.erase("order", "z", by="ann", reason="request", discard_unfinished=True)


def forget(shop, story):
    if story.forgets == "everything":
        shop.expire()
    if story.forgets in ("a prefix", "both"):
        shop.expire(keep=lambda unread: int(unread * story.kept_share))
    if story.forgets in ("the position", "both"):
        shop.forget_position()


def start(shop, how):
    if how == "interrupted":
        start_until_second_batch(shop)
    workers = [shop.app(roles="consume") for _ in range(2 if how == "concurrent" else 1)]
    with concurrent.futures.ThreadPoolExecutor() as threads:
        list(threads.map(lambda worker: worker.start(), workers))
    return workers


def start_until_second_batch(shop):
    batches = itertools.count()
    store = SqlAlchemyDeliveryStore.store

    def store_one_batch(self, events):
        if next(batches):
            raise OutboxStoreError("killed")
        return store(self, events)

    with (
        mock.patch.object(missed_events, "_BATCH_SIZE", 2),
        mock.patch.object(SqlAlchemyDeliveryStore, "store", store_one_batch),
        contextlib.suppress(OutboxStoreError),
    ):
        shop.app(roles="consume").start()
    shop.stop_all()  # with little to copy, it has started, and would keep the streams


def is_refusing(worker):
    return "XGROUP CREATE" in str(worker.health().components["consumers"])


def by_aggregate(handled):
    """Leave out the erased aggregate, whose copy only the broker has. Jobs have no order."""
    found = {}
    for subscriber, labels in handled.items():
        for label in labels:
            key = label if subscriber == "invoices" else label[0]
            if label[0] != "z":
                found.setdefault((subscriber, key), []).append(label)
    return found


def outcome(engine, story, *, is_reference):
    with engine.begin() as connection:
        for table in (outbox_message, *TABLES):
            connection.execute(sa.delete(table))
    with contextlib.closing(Shop(engine)) as shop:
        shop.subscribers["mail"] = [Echo]
        has_refused = play(shop, story, is_reference=is_reference)
    return by_aggregate(shop.handled), has_refused


@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 25))]
)
def test_each_subscriber_gets_what_a_broker_that_forgets_nothing_would_deliver(engine, seed):
    story = a_story(seed)
    expected, _ = outcome(engine, story, is_reference=True)

    handled, has_refused = outcome(engine, story, is_reference=False)

    if has_refused:
        assert story.forgets == "the position", story
        expected = {key: expected[key][: len(labels)] for key, labels in handled.items()}
    assert handled == expected, story
