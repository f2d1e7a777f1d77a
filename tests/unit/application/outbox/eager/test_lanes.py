"""The per-aggregate queue of the eager publisher."""

from pragmatic_ddd.application.outbox.eager.lanes import Lane
from tests.support.calls import count_calls
from tests.support.outbox_builders import a_claim, owned, unowned


def a_lane(*, give_up_at: float = 30.0) -> Lane:
    return Lane(aggregate=("shop.order", "1"), give_up_at=give_up_at)


def rows(lane: Lane) -> list[int]:
    return [stored.id for stored in lane.waiting]


def test_messages_are_queued_in_row_order_regardless_of_announcement_order() -> None:
    lane = a_lane()

    for row in (2, 1, 4, 3):
        assert lane.add(unowned(row), 30.0) == 0

    assert rows(lane) == [1, 2, 3, 4]


def test_a_message_announced_late_goes_before_its_successor() -> None:
    lane = a_lane()
    lane.add(unowned(2), 30.0)

    lane.add(owned(1), 30.0)

    assert lane.is_owned
    assert [claim.id for claim in lane.take_owned()] == [1]
    assert rows(lane) == [2], "the successor is still to be claimed"


def test_an_owned_message_drops_its_unowned_predecessors() -> None:
    lane = a_lane()
    lane.add(unowned(1), 30.0)
    lane.add(unowned(2), 30.0)

    assert lane.add(owned(3), 30.0) == 2

    assert rows(lane) == [3]


def test_a_late_announcement_before_an_owned_message_is_dropped() -> None:
    lane = a_lane()
    lane.add(owned(2), 30.0)

    assert lane.add(unowned(1), 30.0) == 1

    assert rows(lane) == [2]


def test_a_message_that_is_announced_twice_is_held_once() -> None:
    lane = a_lane()
    lane.add(owned(1), 30.0)
    lane.add(owned(2), 30.0)

    assert lane.add(owned(2), 30.0) == 1

    assert rows(lane) == [1, 2]


def test_owned_messages_at_the_head_are_taken_together() -> None:
    lane = a_lane()
    for stored in (owned(1), owned(2), unowned(3), unowned(4)):
        lane.add(stored, 30.0)

    assert [claim.id for claim in lane.take_owned()] == [1, 2]
    assert lane.sending == 2
    assert not lane.is_owned
    assert lane.unowned_ids(10) == [3, 4]
    assert lane.unowned_ids(1) == [3]


def test_only_the_head_is_claimed() -> None:
    lane = a_lane()
    lane.add(owned(1), 30.0)
    lane.add(unowned(2), 30.0)

    assert lane.unowned_ids(10) == []


def test_a_claim_of_the_head_leaves_the_rest_to_be_claimed_later() -> None:
    lane = a_lane()
    lane.add(unowned(1), 30.0)
    lane.add(unowned(2), 30.0)

    assert lane.accept([a_claim(1)]) == 0

    assert lane.is_owned
    assert [claim.id for claim in lane.take_owned()] == [1]
    assert lane.unowned_ids(10) == [2]


def test_a_claim_drops_the_unclaimed_messages_before_it() -> None:
    lane = a_lane()
    for row in (1, 2, 3):
        lane.add(unowned(row), 30.0)

    assert lane.accept([a_claim(3)]) == 2

    assert [claim.id for claim in lane.take_owned()] == [3]


def test_a_claim_is_kept_even_if_its_message_is_not_queued() -> None:
    lane = a_lane()
    lane.add(unowned(2), 30.0)

    assert lane.accept([a_claim(1), a_claim(2)]) == -1

    assert [claim.id for claim in lane.take_owned()] == [1, 2]


def test_claim_retries_back_off_to_one_second() -> None:
    lane = a_lane()

    pauses = []
    for _ in range(7):
        lane.postpone(100.0)
        pauses.append(round(lane.claim_at - 100.0, 6))

    assert pauses == [0.005, 0.02, 0.08, 0.3, 1.0, 1.0, 1.0]


def test_progress_resets_the_claim_backoff() -> None:
    lane = a_lane()
    for _ in range(5):
        lane.postpone(100.0)

    lane.mark_progress()

    assert lane.claim_at == 0.0
    lane.postpone(100.0)
    assert round(lane.claim_at - 100.0, 6) == 0.005


def test_only_progress_extends_the_deadline_of_a_lane() -> None:
    lane = a_lane(give_up_at=30.0)

    lane.add(unowned(1), 30.0)
    lane.add(unowned(2), 55.0)
    assert lane.give_up_at == 30.0

    lane.mark_progress()
    assert lane.give_up_at == 55.0


def test_the_cost_of_adding_an_owned_message_does_not_grow_with_the_lane() -> None:
    lane = a_lane()

    calls = [count_calls(lane.add, owned(row), 30.0) for row in range(1, 101)]

    assert calls[-1] == calls[1]
    assert rows(lane) == list(range(1, 101))
