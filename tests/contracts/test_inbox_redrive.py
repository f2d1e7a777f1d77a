"""A watermark inbox handles a redriven dead letter once, or warns that it dropped it."""

import contextlib
import random
from concurrent.futures import ThreadPoolExecutor

import pytest

from pragmatic_ddd.application.inbox import (
    Accept,
    Alert,
    CachedInbox,
    Fetch,
    StartAnywhere,
    Wait,
    once,
)
from pragmatic_ddd.errors import ConcurrencyError, EventGapError
from pragmatic_ddd_local import InMemoryInboxCache, InMemoryWatermarkInbox
from tests.support.databases import EVERY_DATABASE, mariadb_engine, postgresql_engine
from tests.support.inbox_stories import brought, history, paid, redriven
from tests.support.inboxes import inbox_database
from tests.support.sqlalchemy.outboxes import engine_of


@pytest.fixture(params=["memory", "cached", *EVERY_DATABASE])
def inbox(request, tmp_path):
    if request.param == "memory":
        yield InMemoryWatermarkInbox()
    elif request.param == "cached":
        yield CachedInbox(inbox=InMemoryWatermarkInbox(), cache=InMemoryInboxCache())
    else:
        with inbox_database(engine_of(request.param, tmp_path)) as database:
            yield database.watermark_inbox()


def deliver(inbox, events, policy=None, name="ledger"):
    """Return the events that reach the handler."""
    handled = []
    subscriber = once(
        inbox, name, lambda event, _: handled.append(event), on_gap=policy or Accept()
    )
    for event in events:
        with contextlib.suppress(EventGapError):
            subscriber(event)
    return handled


@pytest.mark.parametrize("has_previous", [True, False])
def test_every_gap_policy_handles_a_redriven_event_once(inbox, has_previous):
    events = history(6) if has_previous else [brought(paid(n)) for n in range(1, 7)]
    deliveries = [events[1], events[5], *map(redriven, events * 2), *events]

    for policy in (Wait(), Accept(), Alert(repr), Fetch(lambda _: []), StartAnywhere()):
        handled = deliver(inbox, deliveries, policy, type(policy).__name__)
        assert sorted(handled, key=events.index) == events, policy


def test_redrives_in_any_order_across_versions_and_epochs(inbox):
    places = [(0, 1, 0), (0, 1, 1), (0, 4, 0), (0, 10, 0), (0, 10, 1), (1, 1, 0), (1, 2, 0)]
    for seed in range(8):
        events, previous = [], "0.0"
        for epoch, version, index in places:
            event = paid(version, index=index, of=str(seed), event_id=f"{seed}-{len(events)}")
            events.append(brought(event, previous=previous, epoch=str(epoch)))
            previous = f"{version}.{index}"
        deliveries = [*events, *map(redriven, events * 2)]
        random.Random(seed).shuffle(deliveries)

        assert sorted(deliver(inbox, deliveries), key=events.index) == events


def test_a_late_event_is_dropped_with_a_warning_and_can_be_redriven(inbox, caplog):
    first, second, third = history(3)
    assert deliver(inbox, [first, third, first, third]) == [first, third]
    assert caplog.messages == []

    assert deliver(inbox, [second]) == []
    assert "event 1-2.0" in caplog.text
    assert "never handled" in caplog.text
    assert deliver(inbox, [redriven(second)]) == [second]


def test_a_redrive_without_a_recorded_range_is_dropped_with_a_warning(inbox, caplog):
    deliver(inbox, [brought(paid(1)), brought(paid(2))])

    assert deliver(inbox, [redriven(brought(paid(1, index=1)))]) == []
    assert "event 1-1.1" in caplog.text
    assert "no record of skipping it" in caplog.text


def test_a_redrive_that_fails_can_be_repeated(inbox):
    first, second = history(2)
    deliver(inbox, [second])

    with pytest.raises(ZeroDivisionError):
        once(inbox, "ledger", lambda *_: 1 / 0)(redriven(first))

    assert deliver(inbox, [redriven(first)]) == [first]


def test_a_range_belongs_to_one_subscriber_and_one_aggregate(inbox):
    events, others = history(2), history(2, of="2")
    deliver(inbox, [events[1], *others])
    deliver(inbox, events, name="mail")

    assert deliver(inbox, map(redriven, others)) == []
    assert deliver(inbox, map(redriven, events), name="mail") == []


@pytest.mark.parametrize("isolation", ["READ COMMITTED", "REPEATABLE READ"])
@pytest.mark.parametrize(
    "engine",
    [
        pytest.param(postgresql_engine, marks=pytest.mark.service("postgresql")),
        pytest.param(mariadb_engine, marks=pytest.mark.service("mariadb")),
    ],
)
def test_concurrent_redrives_commit_each_effect_once(engine, isolation):
    events = [*history(10), *history(10, of="2")]
    with inbox_database(engine(isolation)) as database:
        subscriber = once(
            database.watermark_inbox(),
            "ledger",
            lambda event, session: database.write(session, event.event_id),
            on_gap=Accept(),
        )

        def redrive_all(seed):
            remaining = random.Random(seed).sample(events, len(events))
            while remaining:
                with contextlib.suppress(ConcurrencyError):
                    subscriber(redriven(remaining[-1]))
                    remaining.pop()

        with ThreadPoolExecutor(4) as pool:
            list(pool.map(redrive_all, [0, 0, 1, 2]))

        assert sorted(database.committed_effects()) == sorted(event.event_id for event in events)
