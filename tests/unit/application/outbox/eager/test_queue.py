"""EagerQueue: capacity, and passing lanes between threads."""

import threading
from collections.abc import Iterator

import attrs
import pytest

from pragmatic_ddd.application.outbox.eager.lanes import FinishedLane, Lane
from pragmatic_ddd.application.outbox.eager.queue import EagerQueue
from pragmatic_ddd.application.outbox.sending.results import BatchResults
from pragmatic_ddd.ports import ClaimedMessage, Delivered, FailedTry, StoredMessage
from tests.support.outbox_builders import DEADLINE, a_claim, owned, unowned

LONG = 30.0


@attrs.define
class Seconds:
    reading: float = 1000.0

    def __call__(self) -> float:
        return self.reading


@pytest.fixture
def now() -> Seconds:
    return Seconds()


@pytest.fixture
def queue(now: Seconds) -> Iterator[EagerQueue]:
    queue = EagerQueue(100, now)
    yield queue
    queue.close(abort=True)


def put(queue: EagerQueue, *stored: StoredMessage) -> None:
    assert queue.put(stored, token=None, give_up_at=queue.monotonic() + LONG)


def run(queue: EagerQueue) -> tuple[Lane, list[ClaimedMessage]]:
    taken = queue.next_run()
    assert taken is not None
    return taken


def all_sent(claims: list[ClaimedMessage]) -> BatchResults:
    outcome = BatchResults()
    outcome.sent += [Delivered(claimed=claim, receipt="") for claim in claims]
    return outcome


def first_failed(claims: list[ClaimedMessage]) -> BatchResults:
    outcome = BatchResults()
    outcome.failed.append(FailedTry(claimed=claims[0], error="no"))
    outcome.untried += claims[1:]
    return outcome


def settle(queue: EagerQueue) -> list[StoredMessage]:
    finished = queue.take_finished()
    assert finished is not None
    return [stored for done in finished for stored in queue.advance(done)]


def ids(messages: list[ClaimedMessage] | list[StoredMessage]) -> list[int]:
    return [message.id for message in messages]


def held(queue: EagerQueue) -> int:
    return queue._capacity.held


def is_empty(queue: EagerQueue) -> bool:
    return not (
        queue._capacity.held
        or queue._lanes._by_aggregate
        or queue._lanes._ready
        or queue._lanes._left_behind
        or queue._finished
        or queue._sending
    )


def test_an_owned_message_is_ready_immediately(queue: EagerQueue) -> None:
    put(queue, owned(1))

    lane, claims = run(queue)

    assert ids(claims) == [1]
    queue.finish(lane, all_sent(claims))
    assert settle(queue) == []
    assert is_empty(queue)


def test_each_aggregate_has_a_lane_of_its_own(queue: EagerQueue) -> None:
    put(queue, owned(1, of="a"), owned(2, of="b"), owned(3, of="a"))

    assert ids(run(queue)[1]) == [1, 3]
    assert ids(run(queue)[1]) == [2]


def test_a_message_added_during_a_send_waits_for_its_lane(queue: EagerQueue) -> None:
    put(queue, owned(1))
    lane, claims = run(queue)

    put(queue, owned(2))
    assert not queue._lanes._ready, "no second thread sends for the same aggregate"

    queue.finish(lane, all_sent(claims))
    assert not queue._lanes._ready, "not before its predecessor is settled"
    settle(queue)
    assert ids(run(queue)[1]) == [2]


def test_an_unowned_successor_is_claimed_as_soon_as_its_predecessor_is_settled(
    queue: EagerQueue, now: Seconds
) -> None:
    put(queue, owned(1))
    lane, claims = run(queue)
    put(queue, unowned(2))
    queue.finish(lane, all_sent(claims))

    settle(queue)

    (due,) = queue.due_claims(100)
    assert due.ids == [2]


def test_settling_a_predecessor_resets_the_claim_backoff_of_its_successor(
    queue: EagerQueue, now: Seconds
) -> None:
    put(queue, unowned(2))
    for _ in range(6):
        (due,) = queue.due_claims(100)
        queue.claimed(due.lane, [])
        now.reading += 1.0
    (due,) = queue.due_claims(100)
    queue.claimed(due.lane, [])  # the next try is a second away
    put(queue, owned(1))  # announced late

    lane, claims = run(queue)
    assert ids(claims) == [1]
    queue.finish(lane, all_sent(claims))
    settle(queue)

    assert [request.ids for request in queue.due_claims(100)] == [[2]]


def test_after_a_failure_the_rest_of_the_lane_is_abandoned(queue: EagerQueue) -> None:
    put(queue, owned(1), owned(2))
    lane, claims = run(queue)
    put(queue, unowned(3))
    queue.finish(lane, first_failed(claims))

    given_up = settle(queue)

    assert ids(given_up) == [3]
    assert held(queue) == 1, "until it is released"
    queue.free_capacity(1)
    assert is_empty(queue)


def test_unowned_messages_are_claimed_and_then_ready(queue: EagerQueue) -> None:
    put(queue, unowned(1), unowned(2))

    (due,) = queue.due_claims(100)
    assert due.ids == [1, 2]
    queue.claimed(due.lane, [a_claim(1), a_claim(2)])

    assert ids(run(queue)[1]) == [1, 2]


def test_a_message_settled_elsewhere_uses_no_capacity(queue: EagerQueue) -> None:
    put(queue, unowned(1), unowned(2))
    (due,) = queue.due_claims(100)

    queue.claimed(due.lane, [a_claim(2)])
    assert held(queue) == 1
    put(queue, unowned(1))
    assert held(queue) == 1

    lane, claims = run(queue)
    queue.finish(lane, all_sent(claims))
    settle(queue)
    assert is_empty(queue)


def test_an_empty_claim_is_retried_later(queue: EagerQueue, now: Seconds) -> None:
    put(queue, unowned(1))
    (due,) = queue.due_claims(100)
    queue.claimed(due.lane, [])

    assert queue.due_claims(100) == []
    now.reading += 0.005
    assert len(queue.due_claims(100)) == 1


def test_claims_are_limited_and_the_rest_comes_next(queue: EagerQueue) -> None:
    put(queue, *[unowned(row, of="a") for row in range(1, 6)])
    put(queue, *[unowned(row, of="b") for row in range(6, 9)])

    (first,) = queue.due_claims(3)
    (second,) = queue.due_claims(100)

    assert first.ids == [1, 2, 3]
    assert second.ids == [6, 7, 8]


def test_the_ids_to_claim_are_a_snapshot(queue: EagerQueue) -> None:
    put(queue, unowned(1))

    (due,) = queue.due_claims(100)
    put(queue, unowned(2))

    assert due.ids == [1]
    queue.claimed(due.lane, [a_claim(1)])
    lane, claims = run(queue)
    assert ids(claims) == [1]
    queue.finish(lane, all_sent(claims))
    settle(queue)
    assert [request.ids for request in queue.due_claims(100)] == [[2]]


def test_a_lane_being_claimed_is_neither_ready_nor_due(queue: EagerQueue) -> None:
    put(queue, unowned(1))
    (due,) = queue.due_claims(100)

    put(queue, owned(2))  # 1 was sent by somebody else meanwhile

    assert not queue._lanes._ready
    assert queue.due_claims(100) == []
    queue.claimed(due.lane, [])
    assert ids(run(queue)[1]) == [2]
    assert held(queue) == 1


def test_a_stale_entry_in_the_claim_schedule_is_skipped(queue: EagerQueue, now: Seconds) -> None:
    put(queue, unowned(1))
    put(queue, owned(2))
    lane, claims = run(queue)
    assert ids(claims) == [2]

    assert queue.due_claims(100) == [], "the lane left the claim schedule when it became ready"

    queue.finish(lane, all_sent(claims))
    settle(queue)
    assert is_empty(queue)


def test_a_lane_past_its_deadline_is_expired(queue: EagerQueue, now: Seconds) -> None:
    put(queue, unowned(1))
    assert not queue.due_claims(100)[0].is_expired

    put(queue, unowned(2, of="b"))
    now.reading += LONG
    (due,) = queue.due_claims(100)

    assert due.is_expired
    assert ids(queue.abandon(due.lane)) == [2]


def test_capacity_is_limited(queue: EagerQueue) -> None:
    assert queue.reserve("a", 60, queue.monotonic() + LONG)
    put(queue, *[owned(row, of=str(row)) for row in range(1, 41)])

    assert not queue.reserve("b", 1, queue.monotonic() + LONG)
    assert not queue.put([owned(99)], token=None, give_up_at=LONG)


def test_a_reservation_is_used_once(queue: EagerQueue) -> None:
    queue.reserve("a", 100, queue.monotonic() + LONG)

    assert queue.put([owned(1)], token="a", give_up_at=LONG)

    assert queue.reserve("b", 99, queue.monotonic() + LONG)
    assert not queue.unreserve("a")


def test_an_abandoned_reservation_expires(queue: EagerQueue, now: Seconds) -> None:
    queue.reserve("a", 100, now() + LONG)
    assert not queue.reserve("b", 1, now() + LONG)

    now.reading += LONG + 1

    assert queue.reserve("b", 100, now() + LONG)


def test_a_closed_queue_accepts_nothing_and_drains_the_rest(queue: EagerQueue) -> None:
    queue.reserve("a", 1, queue.monotonic() + LONG)
    put(queue, owned(1))
    queue.close()

    assert not queue.reserve("b", 1, queue.monotonic() + LONG)
    assert not queue.put([owned(2)], token="a", give_up_at=LONG)
    lane, claims = run(queue)
    queue.finish(lane, all_sent(claims))
    settle(queue)
    assert queue.next_run() is None
    assert queue.take_finished() is None


def test_a_closed_queue_skips_the_claim_backoff(queue: EagerQueue, now: Seconds) -> None:
    put(queue, unowned(1))
    (due,) = queue.due_claims(100)
    queue.claimed(due.lane, [])
    assert not queue._has_work()

    queue.close()

    assert queue._has_work()
    assert queue.take_finished() == []
    assert len(queue.due_claims(100)) == 1


def test_an_aborted_queue_starts_no_more_sends(queue: EagerQueue) -> None:
    put(queue, owned(1, of="a"))
    lane, claims = run(queue)
    put(queue, owned(2, of="b"), unowned(3, of="c"), owned(4, of="a"))

    queue.close(abort=True)

    assert queue.next_run() is None, "ready lanes are abandoned, not sent"
    queue.finish(lane, all_sent(claims))
    settle(queue)
    assert sorted(ids(queue.abandon_all())) == [2, 3, 4]
    assert queue.take_finished() is None


def test_an_aborted_queue_ends_only_after_abandon_all(queue: EagerQueue) -> None:
    put(queue, owned(1))
    queue.close(abort=True)

    assert queue.take_finished() == []

    assert ids(queue.abandon_all()) == [1]
    assert queue.take_finished() is None


def test_abandon_all_leaves_no_lane(queue: EagerQueue) -> None:
    put(queue, owned(1, of="a"), unowned(2, of="b"))
    queue.close(abort=True)

    given_up = queue.abandon_all()

    assert ids(given_up) == [1, 2]
    queue.free_capacity(2)
    assert is_empty(queue)
    assert queue.due_claims(100) == []


def test_a_lane_in_flight_ends_only_when_settled_even_after_abandon_all(
    queue: EagerQueue,
) -> None:
    put(queue, owned(1))
    lane, claims = run(queue)
    queue.leave_behind([unowned(2)])
    queue.close(abort=True)

    assert queue.abandon_all() == []
    assert not queue.take_unblocked(), "the rows behind 1 are blocked until it is settled"

    queue.finish(lane, all_sent(claims))
    settle(queue)
    assert queue.take_unblocked()
    assert is_empty(queue)


def test_an_aborted_queue_waits_for_sends_in_flight_without_spinning(
    queue: EagerQueue,
) -> None:
    put(queue, owned(1, of="a"), unowned(2, of="b"))
    lane, claims = run(queue)
    queue.close(abort=True)
    assert queue.take_finished() == [], "queued messages are abandoned immediately"
    assert ids(queue.abandon_all()) == [2]
    answers: list[list[FinishedLane] | None] = []
    thread = threading.Thread(target=lambda: answers.append(queue.take_finished()))
    thread.start()

    thread.join(0.05)
    assert answers == []

    queue.finish(lane, all_sent(claims))
    thread.join(DEADLINE.total_seconds())
    assert len(answers[0] or []) == 1


def test_take_finished_without_waiting_can_return_nothing(queue: EagerQueue) -> None:
    assert queue.take_finished(wait=False) == []


def test_put_wakes_a_waiting_worker(queue: EagerQueue) -> None:
    taken: list[tuple[Lane, list[ClaimedMessage]]] = []
    thread = threading.Thread(target=lambda: taken.append(run(queue)))
    thread.start()

    put(queue, owned(1))

    thread.join(DEADLINE.total_seconds())
    assert [claim.id for _, claims in taken for claim in claims] == [1]


def test_an_unowned_message_wakes_the_waiting_coordinator(
    queue: EagerQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    waits = threading.Event()
    wait = queue._for_coordinator.wait

    def noted(timeout: float | None = None) -> bool:
        waits.set()  # under the lock: what is put from now on finds it waiting
        return wait(timeout)

    monkeypatch.setattr(queue._for_coordinator, "wait", noted)
    answers: list[list[FinishedLane] | None] = []
    thread = threading.Thread(target=lambda: answers.append(queue.take_finished()))
    thread.start()
    assert waits.wait(DEADLINE.total_seconds())

    put(queue, unowned(1))

    thread.join(DEADLINE.total_seconds())
    assert answers == [[]], "it was waiting without a timeout, so only the put can have woken it"
    assert [request.ids for request in queue.due_claims(100)] == [[1]]


def test_the_queue_is_idle_only_when_it_is_empty(queue: EagerQueue) -> None:
    assert queue.wait_until_idle(0)
    put(queue, owned(1))
    assert not queue.wait_until_idle(0)

    lane, claims = run(queue)
    queue.finish(lane, all_sent(claims))
    assert not queue.wait_until_idle(0)

    settle(queue)
    assert queue.wait_until_idle(0)


def test_a_backoff_ends_when_the_queue_is_aborted(queue: EagerQueue) -> None:
    thread = threading.Thread(target=lambda: queue.pause(600))
    thread.start()

    queue.close(abort=True)

    thread.join(DEADLINE.total_seconds())
    assert not thread.is_alive()


def test_a_finished_lane_reports_its_unblocked_messages_once(queue: EagerQueue) -> None:
    put(queue, owned(1, of="a"), owned(2, of="b"))
    queue.leave_behind([unowned(3, of="b"), unowned(4, of="of no lane")])

    lane, claims = run(queue)
    queue.finish(lane, all_sent(claims))
    settle(queue)
    assert not queue.take_unblocked()

    lane, claims = run(queue)
    queue.finish(lane, all_sent(claims))
    settle(queue)
    assert queue.take_unblocked()
    assert not queue.take_unblocked()


def test_a_message_left_to_the_relay_is_not_tracked_without_a_lane(queue: EagerQueue) -> None:
    queue.leave_behind([unowned(1)])
    assert is_empty(queue)

    put(queue, owned(2))
    lane, claims = run(queue)
    queue.finish(lane, all_sent(claims))
    settle(queue)

    assert not queue.take_unblocked()


def test_a_message_without_a_version_that_an_owned_one_displaces_is_left_behind(
    queue: EagerQueue,
) -> None:
    put(queue, unowned(1))
    put(queue, owned(2))

    lane, claims = run(queue)
    assert ids(claims) == [2]
    queue.finish(lane, all_sent(claims))
    settle(queue)

    assert queue.take_unblocked(), "it may have been committed after the owned one was inserted"
    assert is_empty(queue)
