"""What a subscriber asks a store for, and which of its events wait for each other."""

import threading
from concurrent.futures import Future

import pytest

from pragmatic_ddd.application.durable.subscribers import (
    DurableHandler,
    DurableSubscriber,
    ThreadWorkers,
)
from pragmatic_ddd.domain.events import default_job_key
from pragmatic_ddd.ports.deliveries import ClaimRequest
from pragmatic_ddd.ports.timers import TICK_AGGREGATE_TYPE
from tests.unit.application.durable.builders import a_message, queues

NIGHTLY_SWEEP = frozenset({("sweep", "nightly")})


def a_handler(**options):
    return DurableHandler(call=lambda *_: None, **options)


def test_a_request_has_the_declaration_and_the_current_claims():
    held = queues("a1")
    handlers = {"paid": a_handler(depends_on=["stock"]), "priced": a_handler(latest_only=True)}
    subscriber = DurableSubscriber(
        name="ship", handlers=handlers, concurrency=4, fair_by="tenant", never_ticks=["paid"]
    )

    assert subscriber.request(8, held) == ClaimRequest(
        subscriber="ship",
        dependencies={"paid": ["stock"], "priced": ()},
        limit=8,
        concurrency=4,
        held=held,
        latest_only={"priced"},
        ticks_only=set(),
        fair_by="tenant",
        schedules=set(),
    )


@pytest.mark.parametrize(("latest_only", "ticks_only"), [(False, NIGHTLY_SWEEP), (True, set())])
def test_only_the_ticks_of_a_cron_job_are_superseded_unless_it_is_latest_only(
    latest_only, ticks_only
):
    handlers = {"sweep": a_handler(cron_ticks=NIGHTLY_SWEEP, latest_only=latest_only)}

    request = DurableSubscriber(name="jobs", handlers=handlers, never_ticks=["paid"]).request(1)

    assert (request.latest_only, request.ticks_only) == ({"sweep"}, ticks_only)
    assert (request.schedules, request.never_ticks) == ({"nightly"}, ["paid"])


@pytest.mark.parametrize(
    ("is_ordered", "key", "is_independent"),
    [(True, "order-1", False), (False, "order-1", True), (True, default_job_key("a1"), True)],
)
def test_an_event_without_an_order_or_a_key_is_independent(is_ordered, key, is_independent):
    message = a_message("a1", aggregate_id=key)

    assert a_handler(is_ordered=is_ordered).is_independent(message) is is_independent


@pytest.mark.parametrize(
    ("aggregate_type", "key", "is_tick"),
    [
        (TICK_AGGREGATE_TYPE, "nightly", True),
        (TICK_AGGREGATE_TYPE, "hourly", False),
        ("job", "nightly", False),
    ],
)
def test_a_tick_has_both_the_ticks_aggregate_type_and_a_schedules_key(aggregate_type, key, is_tick):
    message = a_message("a1", event_type="sweep", aggregate_type=aggregate_type, aggregate_id=key)

    assert a_handler(cron_ticks=NIGHTLY_SWEEP).is_cron_tick(message) is is_tick


def test_a_worker_runs_in_a_named_thread_that_ends_after_the_close():
    workers = ThreadWorkers()
    running_in = Future()

    workers.start("subscriber ship", lambda: running_in.set_result(threading.current_thread()))
    workers.wait(running_in, 30)
    thread = running_in.result(timeout=0)
    workers.close()
    thread.join(20)

    assert thread.name == "subscriber ship"
    assert not thread.is_alive()
