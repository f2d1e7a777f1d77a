"""Broker contract tests for consuming: retries, dead letters, delays and ordering."""

import datetime as dt
import time
from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor

import attrs
import pytest

from pragmatic_ddd.ports import Delivery, IEventManager
from pragmatic_ddd.testing.broker.binding import (
    ORDER_ADVICE,
    BrokerBinding,
    IBrokerUnderTest,
    ParcelDesk,
    Stored,
    ToldMetrics,
    expect_numbers,
    first_times,
    parcels,
)
from pragmatic_ddd.testing.event_manager import ParcelLost, ParcelSent, SubscriberCalls, a_parcel

_SENT = ParcelSent.event_type
# A delay may appear this much shorter because the broker and this process use different clocks.
_TOLERANCE = dt.timedelta(milliseconds=100)


class BrokerConsumingContract(BrokerBinding):
    """Tests consumer groups and the handling of failing, unreadable and foreign messages."""

    def test_failed_event_is_retried_until_it_succeeds(
        self, broker: IBrokerUnderTest, stored: Stored, metrics: ToldMetrics
    ) -> None:
        desk = ParcelDesk()
        event = a_parcel(7)
        desk.fail(event, times=self.attempts - 1)
        manager = broker.manager(metrics=metrics)
        manager.register_subscriber("desk", ParcelSent, desk.handle)
        manager.start()

        manager.publish_stored(stored(event))

        desk.done.wait_for(1, self._seconds)
        assert metrics.wait_for("consumed", 1, self._seconds) == [(_SENT, "desk")]
        failed = metrics.so_far("consume_failed")
        assert failed == [(_SENT, "desk", False)] * (self.attempts - 1)
        assert not broker.dead_letters()

    def test_retry_skips_subscribers_that_already_succeeded(
        self, manager: IEventManager, stored: Stored, calls: SubscriberCalls
    ) -> None:
        desk = ParcelDesk()
        event = a_parcel(7)
        desk.fail(event, times=1)
        self._subscribe(manager, calls, "steady")
        manager.register_subscriber("desk", ParcelSent, desk.handle)
        self._subscribe(manager, calls, "after", depends_on=["desk"])
        manager.start()

        manager.publish_stored(stored(event))

        assert [code for code, _ in self._wait(calls, 2)] == ["steady", "after"]
        manager.shutdown()
        assert [code for code, _ in calls.so_far()] == ["steady", "after"]

    def test_event_is_dead_lettered_after_max_attempts(
        self, broker: IBrokerUnderTest, stored: Stored, metrics: ToldMetrics
    ) -> None:
        desk = ParcelDesk()
        dead, well = parcels("p-1", 2)
        desk.fail(dead, times=1000)
        manager = broker.manager(metrics=metrics)
        manager.register_subscriber("desk", ParcelSent, desk.handle)
        manager.start()

        message = stored(dead)
        manager.publish_stored(message)
        manager.publish_stored(stored(well))

        desk.done.wait_for(1, self._seconds)
        (letter,) = broker.dead_letters()
        assert letter.body == message.payload
        assert letter.attributes["id"] == message.message_id
        assert letter.attributes["type"] == _SENT
        assert letter.attributes["subject"] == "p-1"
        expect_numbers(desk.numbers_tried("p-1"), [0] * self.attempts + [1])
        finals = [labels[-1] for labels in metrics.so_far("consume_failed")]
        assert finals == [False] * (self.attempts - 1) + [True]

    def test_undecodable_event_is_dead_lettered_without_retries(
        self, broker: IBrokerUnderTest, stored: Stored, metrics: ToldMetrics
    ) -> None:
        desk = ParcelDesk()
        manager = broker.manager(metrics=metrics)
        manager.register_subscriber("desk", ParcelSent, desk.handle)
        manager.start()

        manager.publish_stored(attrs.evolve(stored(a_parcel(0)), payload=b"no JSON"))
        manager.publish_stored(stored(a_parcel(1)))

        desk.done.wait_for(1, self._seconds)
        (letter,) = broker.dead_letters()
        assert letter.body == b"no JSON"
        assert metrics.so_far("consume_failed") == [(_SENT, "desk", True)]

    def test_event_with_a_newer_version_is_retried(
        self, broker: IBrokerUnderTest, stored: Stored, metrics: ToldMetrics
    ) -> None:
        """During a deployment, another consumer may already support the new version."""
        desk = ParcelDesk()
        manager = broker.manager(metrics=metrics)
        manager.register_subscriber("desk", ParcelSent, desk.handle)
        manager.start()

        manager.publish_stored(attrs.evolve(stored(a_parcel(0)), event_version=99))
        manager.publish_stored(stored(a_parcel(1)))

        desk.done.wait_for(1, self._seconds)
        assert len(broker.dead_letters()) == 1
        finals = [labels[-1] for labels in metrics.so_far("consume_failed")]
        assert finals == [False] * (self.attempts - 1) + [True]

    def test_event_without_subscribers_is_ignored(
        self, broker: IBrokerUnderTest, manager: IEventManager, stored: Stored
    ) -> None:
        desk = ParcelDesk()
        manager.register_subscriber("desk", ParcelSent, desk.handle)
        manager.start()

        unknown = attrs.evolve(stored(a_parcel(0)), event_type="contract.unknown", payload=b"?")
        for _ in range(3):
            manager.publish_stored(unknown)
        manager.publish_stored(stored(a_parcel(1)))

        desk.done.wait_for(1, self._seconds)
        expect_numbers(desk.numbers_tried("p-1"), [1])
        assert not broker.dead_letters()

    def test_message_without_event_attributes_is_dead_lettered(
        self, broker: IBrokerUnderTest, manager: IEventManager, stored: Stored
    ) -> None:
        desk = ParcelDesk()
        manager.register_subscriber("desk", ParcelSent, desk.handle)
        manager.start()

        bodies = [b"hello", b"\xff\xfe"]
        broker.send_foreign(bodies[0], {})
        broker.send_foreign(bodies[1], {"color": "blue"})
        manager.publish_stored(stored(a_parcel(1)))

        desk.done.wait_for(1, self._seconds)
        self._wait_until(lambda: len(broker.dead_letters()) >= len(bodies), broker.dead_letters)
        assert sorted(letter.body for letter in broker.dead_letters()) == bodies

    def test_message_with_incomplete_event_attributes_is_dead_lettered(
        self, broker: IBrokerUnderTest, manager: IEventManager, stored: Stored
    ) -> None:
        desk = ParcelDesk()
        manager.register_subscriber("desk", ParcelSent, desk.handle)
        manager.start()

        broker.send_foreign(b"{}", {"type": _SENT})
        manager.publish_stored(stored(a_parcel(1)))

        desk.done.wait_for(1, self._seconds)
        (letter,) = broker.dead_letters()
        assert letter.body == b"{}"

    def test_a_duplicate_is_handled_again(self, manager: IEventManager, stored: Stored) -> None:
        """Delivery is at least once. Dropping duplicates by event id is the inbox's job."""
        desk = ParcelDesk()
        manager.register_subscriber("desk", ParcelSent, desk.handle)
        manager.start()
        message = stored(a_parcel(7))

        manager.publish_stored(message)
        manager.publish_stored(message)

        (_, first), (_, second) = desk.done.wait_for(2, self._seconds)
        assert first.event_id == second.event_id

    def test_each_group_receives_every_event(
        self, broker: IBrokerUnderTest, stored: Stored
    ) -> None:
        desks = [ParcelDesk(), ParcelDesk()]
        ours, others = broker.manager(), broker.manager(group=f"{broker.group}-other")
        for consumer, desk in zip((ours, others), desks, strict=True):
            consumer.register_subscriber("desk", ParcelSent, desk.handle)
            consumer.start()

        for event in parcels("p-1", 5):
            ours.publish_stored(stored(event))

        for desk in desks:
            desk.done.wait_for(5, self._seconds)
            expect_numbers(desk.numbers_done("p-1"), [0, 1, 2, 3, 4])

    def test_consumers_in_a_group_share_the_events(
        self, broker: IBrokerUnderTest, stored: Stored
    ) -> None:
        desks = [ParcelDesk(), ParcelDesk()]
        consumers = [broker.manager(), broker.manager()]
        for consumer, desk in zip(consumers, desks, strict=True):
            consumer.register_subscriber("desk", ParcelSent, desk.handle)
            consumer.start()
        events = [ParcelSent(aggregate_id=f"p-{number}") for number in range(40)]

        for event in events:
            consumers[0].publish_stored(stored(event))

        def handled() -> list[set[str]]:
            return [{of for of, _ in desk.done.so_far()} for desk in desks]

        self._wait_until(lambda: len(set().union(*handled())) == 40, handled)
        # A rebalance may deliver some events to both consumers, but not most of them.
        assert len(set.intersection(*handled())) < 30

    def test_new_group_receives_earlier_events(
        self, broker: IBrokerUnderTest, stored: Stored
    ) -> None:
        if not self.keeps_for_new_groups:
            pytest.skip("this broker does not retain messages for new consumer groups")
        publisher = broker.manager()
        publisher.start()
        for event in parcels("p-1", 3):
            publisher.publish_stored(stored(event))
        desk = ParcelDesk()
        late = broker.manager()
        late.register_subscriber("desk", ParcelSent, desk.handle)

        late.start()

        desk.done.wait_for(3, self._seconds)
        expect_numbers(desk.numbers_done("p-1"), [0, 1, 2])


class BrokerSubscribingContract(BrokerBinding):
    """Tests delayed delivery, messages for one subscriber, conditions and publishing handlers."""

    def test_delayed_subscriber_runs_later_without_blocking_other_events(
        self, manager: IEventManager, stored: Stored, calls: SubscriberCalls
    ) -> None:
        delay = self._delay()
        moments: dict[str, float] = {}

        def note(code: str, event: ParcelSent) -> None:
            moments[f"{code} {event.number}"] = time.monotonic()
            calls.add(code, event)

        manager.register_subscriber("at once", ParcelSent, lambda event: note("at once", event))
        manager.register_subscriber(
            "later", ParcelSent, lambda event: note("later", event), delivery=Delivery.DELAYED
        )
        manager.register_subscriber(
            "then", ParcelSent, lambda event: note("then", event), depends_on=["later"]
        )
        manager.start()

        # A slow machine can hold up the second event for longer than the delay, so repeat with a
        # new pair. A consumer that blocks during the delay fails with every pair.
        for first in range(0, 10, 2):
            seen = len(calls.so_far())
            for number in (first, first + 1):
                manager.publish_stored(stored(a_parcel(number)))

            found = [code for code, _ in self._wait(calls, seen + 6)[seen:]]
            assert sorted(found) == ["at once", "at once", "later", "later", "then", "then"]
            for number in (first, first + 1):
                waited = moments[f"later {number}"] - moments[f"at once {number}"]
                assert waited >= (delay - _TOLERANCE).total_seconds()
                assert moments[f"then {number}"] >= moments[f"later {number}"]
            if found[:2] == ["at once", "at once"]:
                return
        pytest.fail(f"the delayed subscriber blocked the next event: {list(moments)}")

    def test_delayed_subscriber_is_retried_without_repeating_other_subscribers(
        self, manager: IEventManager, stored: Stored, calls: SubscriberCalls
    ) -> None:
        self._delay()
        desk = ParcelDesk()
        event = a_parcel(7)
        desk.fail(event, times=self.attempts - 1)
        self._subscribe(manager, calls, "at once")
        manager.register_subscriber("desk", ParcelSent, desk.handle, delivery=Delivery.DELAYED)
        self._subscribe(manager, calls, "then", depends_on=["desk"])
        manager.start()

        manager.publish_stored(stored(event))

        assert [code for code, _ in self._wait(calls, 2)] == ["at once", "then"]
        manager.shutdown()
        assert [code for code, _ in calls.so_far()] == ["at once", "then"]

    def test_delayed_copy_is_handled_only_by_its_own_group(
        self, broker: IBrokerUnderTest, stored: Stored, calls: SubscriberCalls
    ) -> None:
        self._delay()
        ours, others = broker.manager(), broker.manager(group=f"{broker.group}-other")
        ours.register_subscriber(
            "desk", ParcelSent, lambda event: calls.add("ours", event), delivery=Delivery.DELAYED
        )
        others.register_subscriber("desk", ParcelSent, lambda event: calls.add("others", event))
        for consumer in (ours, others):
            consumer.start()

        ours.publish_stored(stored(a_parcel()))

        # In either order: the other group may need longer than the delay to start consuming.
        self._wait(calls, 2)
        for consumer in (ours, others):
            consumer.shutdown()
        assert sorted(code for code, _ in calls.so_far()) == ["others", "ours"]

    def test_event_addressed_to_an_unknown_subscriber_is_ignored(
        self, manager: IEventManager, calls: SubscriberCalls
    ) -> None:
        self._subscribe(manager, calls, "pick")
        manager.start()

        manager.publish(a_parcel(1), subscriber="another service's")
        manager.publish(a_parcel(2))

        self._wait(calls, 1)
        assert [getattr(event, "number", None) for _, event in calls.so_far()] == [2]

    def test_a_handler_may_publish(
        self, manager: IEventManager, stored: Stored, calls: SubscriberCalls
    ) -> None:
        def search(event: ParcelSent) -> None:
            manager.publish(ParcelLost(aggregate_id=event.aggregate_id))

        manager.register_subscriber("search", ParcelSent, search)
        manager.register_subscriber("lost", ParcelLost, lambda event: calls.add("lost", event))
        manager.start()

        manager.publish_stored(stored(a_parcel()))

        ((_, event),) = self._wait(calls, 1)
        assert event.aggregate_id == "p-1"

    def test_condition_that_raises_is_retried(
        self, manager: IEventManager, stored: Stored, calls: SubscriberCalls
    ) -> None:
        asked: list[int] = []

        def fail_once(event: ParcelSent) -> bool:
            asked.append(event.number)
            if len(asked) == 1:
                raise LookupError("no answer yet")
            return True

        manager.register_subscriber(
            "desk",
            ParcelSent,
            lambda event: calls.add("desk", event),
            condition=fail_once,
        )
        manager.start()

        manager.publish_stored(stored(a_parcel(7)))

        self._wait(calls, 1)
        assert asked == [7, 7]

    def _delay(self) -> dt.timedelta:
        if self.delay is None:
            pytest.skip("this event manager does not support delayed delivery")
        return self.delay


class BrokerOrderContract(BrokerBinding):
    """Tests that the events of an aggregate are handled in order and never concurrently.

    An event may be redelivered when a consumer joins or leaves, so only its first delivery counts.
    """

    def test_the_events_of_an_aggregate_arrive_in_order(
        self, manager: IEventManager, stored: Stored
    ) -> None:
        """Four threads publish, each for a different set of aggregates."""
        desk = self._desk(manager)
        manager.start()
        shares = [[f"p-{number}" for number in range(first, 12, 4)] for first in range(4)]

        def publish(aggregates: Sequence[str]) -> None:
            for batch in zip(*(parcels(of, 15) for of in aggregates), strict=True):
                for event in batch:
                    manager.publish_stored(stored(event))

        with ThreadPoolExecutor(4) as threads:
            list(threads.map(publish, shares))

        desk.done.wait_for(12 * 15, self._seconds)
        for share in shares:
            for of in share:
                expect_numbers(desk.numbers_done(of), list(range(15)))
        assert not desk.overlaps, f"events were handled concurrently. {ORDER_ADVICE}"

    def test_no_event_overtakes_a_failing_event(
        self, manager: IEventManager, stored: Stored
    ) -> None:
        desk = self._desk(manager)
        aggregates = ("p-1", "p-2", "p-3")
        events = {of: parcels(of, 4) for of in aggregates}
        desk.fail(events["p-1"][0], times=self.attempts - 1)
        desk.fail(events["p-2"][2], times=1)
        manager.start()

        self._publish_in_turns(manager, stored, events.values())

        desk.done.wait_for(12, self._seconds)
        for of in aggregates:
            expect_numbers(desk.numbers_done(of), [0, 1, 2, 3])
        expect_numbers(desk.numbers_tried("p-1"), [0] * self.attempts + [1, 2, 3])
        expect_numbers(desk.numbers_tried("p-2"), [0, 1, 2, 2, 3])
        assert not desk.overlaps, f"events were handled concurrently. {ORDER_ADVICE}"

    def test_later_events_are_handled_after_a_dead_letter(
        self, manager: IEventManager, stored: Stored
    ) -> None:
        desk = self._desk(manager)
        events = parcels("p-1", 4)
        desk.fail(events[1], times=self.attempts)
        manager.start()

        self._publish_in_turns(manager, stored, [events])

        desk.done.wait_for(3, self._seconds)
        expect_numbers(desk.numbers_tried("p-1"), [0] + [1] * self.attempts + [2, 3])

    def test_order_is_preserved_when_consumers_join_and_leave(
        self, broker: IBrokerUnderTest, stored: Stored
    ) -> None:
        self._require_handover()
        desk = ParcelDesk()
        aggregates = [f"p-{number}" for number in range(8)]
        events = {of: parcels(of, 30) for of in aggregates}
        first, second, third = (broker.manager() for _ in range(3))
        for consumer in (first, second, third):
            consumer.register_subscriber("desk", ParcelSent, desk.handle)
        publisher = broker.manager()
        publisher.start()

        def publish(start: int) -> None:
            ten = [events[of][start : start + 10] for of in aggregates]
            self._publish_in_turns(publisher, stored, ten)

        first.start()
        publish(0)
        second.start()
        publish(10)
        first.shutdown()
        third.start()
        publish(20)

        self._wait_until(
            lambda: all(len(first_times(desk.numbers_done(of))) == 30 for of in aggregates),
            lambda: {of: desk.numbers_done(of) for of in aggregates},
        )
        for of in aggregates:
            expect_numbers(first_times(desk.numbers_done(of)), list(range(30)))
        assert not desk.overlaps, f"events were handled concurrently. {ORDER_ADVICE}"

    def test_failing_event_is_not_overtaken_by_another_consumer(
        self, broker: IBrokerUnderTest, stored: Stored
    ) -> None:
        desk = ParcelDesk()
        events = {of: parcels(of, 5) for of in ("p-1", "p-2", "p-3", "p-4")}
        consumers = [broker.manager(), broker.manager()]
        for consumer in consumers:
            consumer.register_subscriber("desk", ParcelSent, desk.handle)
            consumer.start()
        for history in events.values():
            desk.fail(history[0], times=self.attempts - 1)

        self._publish_in_turns(consumers[0], stored, events.values())

        self._wait_until(
            lambda: all(len(first_times(desk.numbers_done(of))) == 5 for of in events),
            lambda: {of: desk.numbers_done(of) for of in events},
        )
        for of in events:
            expect_numbers(first_times(desk.numbers_done(of)), [0, 1, 2, 3, 4])
        assert not desk.overlaps, f"events were handled concurrently. {ORDER_ADVICE}"

    def _desk(self, manager: IEventManager) -> ParcelDesk:
        desk = ParcelDesk()
        manager.register_subscriber("desk", ParcelSent, desk.handle)
        return desk

    def _publish_in_turns(
        self, manager: IEventManager, stored: Stored, events: Iterable[Sequence[ParcelSent]]
    ) -> None:
        """Publish the first event of each aggregate, then the second of each, and so on."""
        for batch in zip(*events, strict=True):
            for event in batch:
                manager.publish_stored(stored(event))
