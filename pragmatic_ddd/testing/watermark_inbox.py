"""Contract suite for inboxes that store the last sequence position of each aggregate.

Provide the same fixture as for ``InboxContract``::

    class TestMyInbox(WatermarkInboxContract):
        @pytest.fixture
        def ground(self) -> IInboxUnderTest: ...
"""

import threading
from concurrent.futures import ThreadPoolExecutor

import attrs
import pytest

from pragmatic_ddd.errors import ConcurrencyError, UnplacedEventError
from pragmatic_ddd.ports.inbox import Arrival, EventGap, Handling
from pragmatic_ddd.testing.inbox import (
    HandlerFailedError,
    IInboxUnderTest,
    InboxContract,
    a_place,
    an_arrival,
)

__all__ = ["WatermarkInboxContract"]

_TIMEOUT_SECONDS = 30


class WatermarkInboxContract(InboxContract):
    """Adds ordering and gap detection tests to ``InboxContract``. Provide ``ground``."""

    def test_consecutive_events_are_handled(self, ground: IInboxUnderTest) -> None:
        history = _history(4)

        assert [_handle(ground, arrival) for arrival in history] == [Handling.HANDLED] * 4
        assert ground.effects() == ["1.0", "2.0", "3.0", "4.0"]

    def test_events_at_or_below_the_watermark_are_dropped(self, ground: IInboxUnderTest) -> None:
        history = _history(3)
        for arrival in history:
            _handle(ground, arrival)

        assert [_handle(ground, arrival) for arrival in history] == [Handling.REPEATED] * 3
        assert len(ground.effects()) == 3

    def test_missing_predecessor_is_reported_as_a_gap(self, ground: IInboxUnderTest) -> None:
        first, _, third = _history(3)
        _handle(ground, first)

        result = _handle(ground, third)

        assert result == EventGap(arrival=third, last=a_place(1))
        assert ground.effects() == ["1.0"]

    def test_event_is_handled_after_its_gap_is_filled(self, ground: IInboxUnderTest) -> None:
        first, second, third = _history(3)
        _handle(ground, first)
        _handle(ground, third)

        assert _handle(ground, second) is Handling.HANDLED
        assert _handle(ground, third) is Handling.HANDLED
        assert ground.effects() == ["1.0", "2.0", "3.0"]

    def test_missing_first_event_is_reported_as_a_gap(self, ground: IInboxUnderTest) -> None:
        _, second = _history(2)

        assert _handle(ground, second) == EventGap(arrival=second, last=None)
        assert ground.effects() == []

    def test_versions_without_events_are_not_a_gap(self, ground: IInboxUnderTest) -> None:
        _handle(ground, an_arrival(2))

        assert _handle(ground, an_arrival(7, previous=a_place(2))) is Handling.HANDLED

    def test_events_of_one_version_are_ordered_by_index(self, ground: IInboxUnderTest) -> None:
        _handle(ground, an_arrival(1))

        third = _handle(ground, an_arrival(2, index=1, previous=a_place(2)))
        second = _handle(ground, an_arrival(2, previous=a_place(1)))

        assert isinstance(third, EventGap)
        assert second is Handling.HANDLED

    @pytest.mark.parametrize("handled", [0, 1])
    def test_past_gap_handles_the_event_and_drops_the_missing_events(
        self, ground: IInboxUnderTest, handled: int
    ) -> None:
        history = _history(3)
        for arrival in history[:handled]:
            _handle(ground, arrival)

        assert _handle(ground, history[-1], past_gap=True) is Handling.HANDLED
        assert [_handle(ground, arrival) for arrival in history] == [Handling.REPEATED] * 3
        assert ground.effects()[-1] == "3.0"

    def test_past_gap_still_drops_duplicates(self, ground: IInboxUnderTest) -> None:
        for arrival in _history(2):
            _handle(ground, arrival)

        assert _handle(ground, _history(2)[0], past_gap=True) is Handling.REPEATED

    @pytest.mark.parametrize("handled", [[], [1]])
    def test_event_with_an_unknown_predecessor_is_not_a_gap(
        self, ground: IInboxUnderTest, handled: list[int]
    ) -> None:
        for version in handled:
            _handle(ground, an_arrival(version))

        assert _handle(ground, an_arrival(5, previous=None)) is Handling.HANDLED
        assert _handle(ground, an_arrival(4, previous=None)) is Handling.REPEATED

    def test_predecessor_below_the_watermark_is_not_a_gap(self, ground: IInboxUnderTest) -> None:
        _handle(ground, an_arrival(3, previous=None))

        assert _handle(ground, an_arrival(4, previous=a_place(2))) is Handling.HANDLED

    def test_failed_handler_does_not_advance_the_watermark(self, ground: IInboxUnderTest) -> None:
        first, second = _history(2)
        _handle(ground, first)

        def fail(work: object) -> None:
            ground.write(work, "half")
            raise HandlerFailedError

        with pytest.raises(HandlerFailedError):
            ground.inbox().handle(second, fail)

        assert _handle(ground, second) is Handling.HANDLED
        assert ground.effects() == ["1.0", "2.0"]

    def test_watermarks_are_tracked_per_aggregate_and_subscriber(
        self, ground: IInboxUnderTest
    ) -> None:
        for arrival in _history(3):
            _handle(ground, arrival)

        assert _handle(ground, an_arrival(of="2")) is Handling.HANDLED
        assert _handle(ground, an_arrival(aggregate_type="contract.parcel")) is Handling.HANDLED
        assert _handle(ground, an_arrival(aggregate_type="Contract.order")) is Handling.HANDLED
        assert _handle(ground, an_arrival(subscriber="another")) is Handling.HANDLED

    def test_reused_aggregate_id_starts_a_new_sequence(self, ground: IInboxUnderTest) -> None:
        old = _history(5)
        for arrival in old:
            _handle(ground, arrival)
        new = an_arrival(1, epoch=1, previous=a_place(5))

        assert _handle(ground, new) is Handling.HANDLED
        assert _handle(ground, new) is Handling.REPEATED
        assert [_handle(ground, arrival) for arrival in old] == [Handling.REPEATED] * 5
        assert len(ground.effects()) == 6

    def test_missing_last_event_of_the_previous_epoch_is_a_gap(
        self, ground: IInboxUnderTest
    ) -> None:
        for arrival in _history(4):
            _handle(ground, arrival)
        new = an_arrival(1, epoch=1, previous=a_place(5))

        assert _handle(ground, new) == EventGap(arrival=new, last=a_place(4))

    def test_event_without_a_sequence_position_is_rejected(self, ground: IInboxUnderTest) -> None:
        unplaced = attrs.evolve(
            an_arrival(),
            aggregate_type="",  # as if it were published without an outbox
            place=None,
            previous=None,
            unplaced_because="it was recorded",
        )

        with pytest.raises(UnplacedEventError, match="it was recorded") as caught:
            _handle(ground, unplaced)

        assert not caught.value.retryable
        assert ground.effects() == []

    @pytest.mark.parametrize("handled", [0, 1])
    def test_event_never_overtakes_its_in_flight_predecessor(
        self, ground: IInboxUnderTest, handled: int
    ) -> None:
        """While an event is being handled, its successor must wait or be retried."""
        history = _history(handled + 2)
        for arrival in history[:handled]:
            _handle(ground, arrival)
        before, after = history[handled:]
        is_inside, may_end = threading.Event(), threading.Event()

        def linger(work: object) -> None:
            is_inside.set()
            assert may_end.wait(_TIMEOUT_SECONDS)
            ground.write(work, str(before.place))

        def deliver_after() -> object:
            try:
                return _handle(ground, after)
            except ConcurrencyError as error:
                return error

        with ThreadPoolExecutor(2) as pool:
            first = pool.submit(ground.inbox().handle, before, linger)
            assert is_inside.wait(_TIMEOUT_SECONDS)
            second = pool.submit(deliver_after)
            may_end.set()
            assert first.result(_TIMEOUT_SECONDS) is Handling.HANDLED
            result = second.result(_TIMEOUT_SECONDS)

        if result is not Handling.HANDLED:
            assert isinstance(result, EventGap | ConcurrencyError)
            assert _handle(ground, after) is Handling.HANDLED
        assert ground.effects() == [str(arrival.place) for arrival in history]

    def test_concurrent_redeliveries_preserve_the_order(self, ground: IInboxUnderTest) -> None:
        history = _history(10)

        def deliver(_: int) -> None:
            waiting = list(history)
            while waiting:
                waiting = [arrival for arrival in waiting if not _is_done(ground, arrival)]

        with ThreadPoolExecutor(4) as pool:
            list(pool.map(deliver, range(4)))

        assert ground.effects() == [str(arrival.place) for arrival in history]


def _history(length: int) -> list[Arrival]:
    """Return one event per version of an aggregate, each linked to its predecessor."""
    first = an_arrival()
    later = [an_arrival(version, previous=a_place(version - 1)) for version in range(2, length + 1)]
    return [first, *later]


def _handle(
    ground: IInboxUnderTest, arrival: Arrival, *, past_gap: bool = False
) -> Handling | EventGap:
    effect = str(arrival.place)
    return ground.inbox().handle(
        arrival, lambda work: ground.write(work, effect), past_gap=past_gap
    )


def _is_done(ground: IInboxUnderTest, arrival: Arrival) -> bool:
    try:
        return not isinstance(_handle(ground, arrival), EventGap)
    except ConcurrencyError:
        return False
