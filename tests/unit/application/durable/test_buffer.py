"""Which claimed deliveries share a batch, how long they are held, and how many are claimed."""

import pytest

from pragmatic_ddd.application.durable.buffer import ClaimBuffer
from pragmatic_ddd.application.durable.subscribers import DurableHandler, DurableSubscriber
from pragmatic_ddd.ports.deliveries import MAX_CLAIM_BYTES
from tests.unit.application.durable.builders import (
    Step,
    a_delivery,
    a_message,
    labels_of,
    queue_of,
    queues,
)
from tests.unit.application.durable.harness import ScriptedLimiter

pytestmark = pytest.mark.usefixtures("simulation")


def a_buffer(claimed=(), *, concurrency=1, limiter=None, fair_by=None, **handler_options):
    handlers = {
        event_type: DurableHandler(call=lambda *_: None, **handler_options)
        for event_type in (Step.event_type, "other")
    }
    subscriber = DurableSubscriber(
        name="ship", handlers=handlers, concurrency=concurrency, limiter=limiter, fair_by=fair_by
    )
    buffer = ClaimBuffer(subscriber)
    buffer.add(claimed)
    return buffer


def single(label, row, **fields):
    return queue_of(a_delivery(label, row=row, **fields))


def describe_batch(batch):
    return " ".join(labels_of(item.delivery for item in batch))


def finish(buffer, batch):
    for item in batch:
        item.queue.finished += 1
    buffer.put_back(batch)


def drain(buffer):
    """Return the batches of one worker whose calls succeed."""
    batches = []
    while batch := buffer.take():
        batches.append(describe_batch(batch))
        finish(buffer, batch)
    return batches


def after_one_call(simulation, call_seconds, **options):
    buffer = a_buffer(queues("z1"), **options)
    batch = buffer.take()
    simulation.run(call_seconds)
    finish(buffer, batch)
    return buffer


@pytest.mark.parametrize(
    ("labels", "batch_size", "batches"),
    [
        ("a1 b1 a2", 1, ["a1", "b1", "a2"]),
        ("a1 b1 c1", 2, ["a1 b1", "c1"]),
        ("a1 a2 a3 b1", 2, ["a1 a2", "a3 b1"]),
        ("b1 a1 b2 a2", 10, ["b1 a1 b2 a2"]),
    ],
)
def test_batches_are_full_and_in_arrival_order(labels, batch_size, batches):
    assert drain(a_buffer(queues(labels)[::-1], batch_size=batch_size)) == batches


@pytest.mark.parametrize("options", [{"latest_only": True}, {"fair_by": "tenant"}], ids=str)
def test_the_order_of_the_claim_applies_if_ids_do_not_show_whose_turn_it_is(options):
    assert drain(a_buffer(queues("a1 b1")[::-1], **options)) == ["b1", "a1"]


def test_a_batch_has_the_events_of_one_topic():
    claimed = [
        single("a1", 1, topic="orders"),
        single("b1", 2, topic="returns"),
        single("c1", 3, topic="orders"),
    ]

    assert drain(a_buffer(claimed, batch_size=10)) == ["a1 c1", "b1"]


@pytest.mark.parametrize("difference", [{"event_type": "other"}, {"event_version": 2}], ids=str)
def test_a_batch_ends_in_each_queue_at_an_event_of_another_handler_or_key(difference):
    different = a_delivery("a2", row=2, message=a_message("a2", **difference))
    claimed = [queue_of(a_delivery("a1"), different, a_delivery("a3", row=3)), single("b1", 4)]

    buffer = a_buffer(claimed, batch_size=10, batch_key=lambda message: message.event_version)

    assert drain(buffer) == ["a1 b1", "a2", "a3"]


@pytest.mark.parametrize(
    "history", [{"takeovers": 1}, {"failures": 1}], ids=["takeover", "failure"]
)
def test_an_event_that_was_tried_before_joins_no_batch(history):
    claimed = [single("a1", 1), single("b1", 2, **history), single("c1", 3), single("d1", 4)]

    assert drain(a_buffer(claimed, batch_size=2)) == ["a1 c1", "b1", "d1"]


def test_no_queue_goes_to_two_workers_at_once():
    buffer = a_buffer(queues("a1 a2 b1"), concurrency=3)

    assert [describe_batch(buffer.take()) for _ in range(3)] == ["a1", "b1", ""]


@pytest.mark.parametrize(("labels", "workers"), [("", 0), ("a1 a2", 1), ("a1 b1 c1", 2)])
def test_each_queue_gets_a_worker_up_to_the_concurrency(labels, workers):
    buffer = a_buffer(queues(labels), concurrency=2)

    assert sum(buffer.add_worker() for _ in range(5)) == workers


def test_a_worker_that_has_ended_or_was_removed_is_replaced():
    buffer = a_buffer(queues("a1"))
    assert buffer.add_worker()
    buffer.remove_worker()
    assert buffer.add_worker()
    drain(buffer)

    buffer.add(queues("b1"))

    assert [buffer.add_worker(), buffer.add_worker()] == [True, False]


@pytest.mark.parametrize(("call_seconds", "later_batches"), [(0.75, ["a2", "b1"]), (1, [])])
def test_a_claim_is_continued_for_only_a_second(simulation, call_seconds, later_batches):
    buffer = a_buffer(queues("a1 a2 b1"))
    batch = buffer.take()
    simulation.run(call_seconds)

    finish(buffer, batch)

    assert drain(buffer) == later_batches
    assert sorted(queue.key for queue in buffer.collect()) == ["a", "b"]


def test_a_queue_is_held_until_it_has_ended_and_is_collected():
    running, waiting = queues("a1 b1")
    buffer = a_buffer([running, waiting])
    batch = buffer.take()
    assert buffer.collect() == []

    waiting.is_revoked = True
    assert buffer.collect() == [waiting]
    finish(buffer, batch)
    assert (buffer.held(), buffer.is_empty) == ([running], False)

    assert buffer.collect() == [running]
    assert (buffer.held(), buffer.is_empty) == ([], True)


@pytest.mark.parametrize(("close", "batches"), [(False, ["b1", "c1"]), (True, [])])
def test_probes_and_later_claims_run_after_an_expiry_unless_it_closes(close, batches):
    buffer = a_buffer([single("a1", 1), queue_of(a_delivery("b1", row=2), is_probe=True)])

    buffer.expire(close=close)
    buffer.add([single("c1", 3)])

    assert drain(buffer) == batches


@pytest.mark.parametrize(
    ("concurrency", "batch_size", "running", "demand", "idle_capacity"),
    [(3, 1, "", 3, 3), (3, 5, "a1", 10, 10), (1, 5, "a1", 0, 0), (10, 300, "", 900, 1000)],
)
def test_it_first_claims_a_batch_for_each_idle_worker(
    concurrency, batch_size, running, demand, idle_capacity
):
    buffer = a_buffer(queues(running), concurrency=concurrency, batch_size=batch_size)
    buffer.take()

    assert (buffer.demand(), buffer.idle_capacity()) == (demand, idle_capacity)


@pytest.mark.parametrize(
    ("call_seconds", "options", "demand", "on_insert"),
    [
        (0.5, {}, 1, 0),
        (1 / 32, {}, 13, 6),
        (1 / 32, {"concurrency": 2}, 27, 12),
        (1 / 32, {"batch_size": 5}, 20, 6),
        (1 / 32, {"limiter": ScriptedLimiter()}, 13, 0),
        (1 / 32, {"fair_by": "tenant"}, 1, 0),
        (1 / 32, {"latest_only": True}, 1, 0),
        (1 / 32, {"cron_ticks": frozenset({("sweep", "nightly")})}, 1, 0),
        (1 / 8192, {}, 1000, 500),
    ],
)
def test_a_fast_subscriber_claims_what_it_can_start_within_400_ms(
    simulation, call_seconds, options, demand, on_insert
):
    buffer = after_one_call(simulation, call_seconds, **options)

    assert (buffer.demand(), buffer.prefetch_capacity()) == (demand, on_insert)


@pytest.mark.parametrize(("waiting", "running_for", "demand"), [(6, 0, 0), (5, 0, 12), (5, 1, 0)])
def test_a_busy_subscriber_claims_again_below_half_of_its_prefetch_unless_it_is_stalled(
    simulation, waiting, running_for, demand
):
    buffer = after_one_call(simulation, 1 / 32)
    buffer.add(queues(" ".join(f"{key}1" for key in "abcdefg"[: waiting + 1])))
    buffer.take()

    simulation.run(running_for)

    assert buffer.demand() == demand


def test_large_events_limit_how_many_are_claimed_ahead(simulation):
    buffer = after_one_call(simulation, 1 / 8192)
    large = a_message("a1", payload=b"x" * (MAX_CLAIM_BYTES // 100))

    buffer.add([single("a1", 1, message=large)])
    drain(buffer)

    assert buffer.demand() == 101
