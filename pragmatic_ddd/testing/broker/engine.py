"""Broker contract tests for event managers that consume with the consumer engine."""

import contextvars
import datetime as dt
import sys
import threading
from typing import Any, cast

from pragmatic_ddd.errors import InboxUnavailableError
from pragmatic_ddd.ports import IEventManager
from pragmatic_ddd.testing.broker.binding import (
    BrokerBinding,
    IBrokerUnderTest,
    ParcelDesk,
    SlowDesk,
    Stored,
    ToldMetrics,
    expect_numbers,
    first_times,
    parcels,
)
from pragmatic_ddd.testing.event_manager import ParcelSent, SubscriberCalls, a_parcel


class BrokerEngineContract(BrokerBinding):
    """Tests what an adapter gains from ``ConsumerEngine`` or ``MessageProcessor``.

    It is not part of ``BrokerContract``, because an adapter may schedule its own retries.
    """

    def test_inbox_outage_uses_no_attempts_and_ends_readiness(
        self, broker: IBrokerUnderTest, stored: Stored, calls: SubscriberCalls
    ) -> None:
        desk, is_up, manager = ParcelDesk(), threading.Event(), broker.manager()

        def handle(event: ParcelSent) -> None:
            if not is_up.is_set():
                calls.add("refused", event)
                raise InboxUnavailableError("connection refused")
            desk.handle(event)

        manager.register_subscriber("desk", ParcelSent, handle)
        manager.start()
        for event in parcels("p-1", 3):
            manager.publish_stored(stored(event))
        self._wait(calls, self.attempts)

        self._wait_for_detail(manager, "waiting for the inbox's database")
        assert not _health(manager).is_ready
        is_up.set()

        desk.done.wait_for(3, self._seconds)
        expect_numbers(desk.numbers_done("p-1"), [0, 1, 2])
        assert not broker.dead_letters()
        self._wait_until(lambda: _health(manager).is_ready, lambda: _health(manager))

    def test_clean_restarts_do_not_dead_letter_waiting_events(
        self, broker: IBrokerUnderTest, stored: Stored, calls: SubscriberCalls
    ) -> None:
        self._require_handover()

        def refuse(event: ParcelSent) -> None:
            calls.add("refused", event)
            raise InboxUnavailableError("connection refused")

        for restart in range(self.attempts + 2):
            consumer, seen = broker.manager(), len(calls.so_far())
            consumer.register_subscriber("desk", ParcelSent, refuse)
            consumer.start()
            for event in parcels("p-1", 0 if restart else 3):
                consumer.publish_stored(stored(event))
            self._wait(calls, seen + 1)
            consumer.shutdown()
        desk, consumer = ParcelDesk(), broker.manager()
        desk.fail(a_parcel(0), times=self.attempts - 1)
        consumer.register_subscriber("desk", ParcelSent, desk.handle)

        consumer.start()

        self._wait_until(lambda: 2 in desk.numbers_done("p-1"), lambda: desk.numbers_done("p-1"))
        expect_numbers(first_times(desk.numbers_done("p-1")), [0, 1, 2])
        assert not broker.dead_letters()

    def test_slow_retry_is_visible_in_the_health_report(
        self, manager: IEventManager, stored: Stored
    ) -> None:
        desk, slow = ParcelDesk(), SlowDesk()
        desk.fail(a_parcel(0), times=1)
        cast("Any", manager).slow_handler_threshold = dt.timedelta(milliseconds=100)
        manager.register_subscriber("desk", ParcelSent, desk.handle)
        manager.register_subscriber("slow", ParcelSent, slow.handle, depends_on=["desk"])
        manager.start()

        manager.publish_stored(stored(a_parcel(0)))

        try:
            self._wait_for_detail(manager, "retrying 1 message(s)")
            self._wait_for_detail(manager, "1 slow handler(s)")
        finally:
            slow.go_on.set()
        self._wait_until(lambda: "retry" not in _health(manager).detail, lambda: _health(manager))

    def test_context_variable_does_not_reach_the_next_event(
        self, manager: IEventManager, stored: Stored, calls: SubscriberCalls
    ) -> None:
        tenant = contextvars.ContextVar("tenant", default="none")

        def handle(event: ParcelSent) -> None:
            calls.add(tenant.get(), event)
            tenant.set("acme")

        manager.register_subscriber("desk", ParcelSent, handle)
        manager.start()

        for event in parcels("p-1", 10):
            manager.publish_stored(stored(event))

        assert {seen for seen, _ in self._wait(calls, 10)} == {"none"}

    def test_system_exit_and_unreadable_envelope_are_counted_as_dead_letters(
        self, broker: IBrokerUnderTest, stored: Stored, metrics: ToldMetrics, calls: SubscriberCalls
    ) -> None:
        def handle(event: ParcelSent) -> None:
            if event.number == 0:
                sys.exit(2)
            calls.add("desk", event)

        manager = broker.manager(metrics=metrics)
        manager.register_subscriber("desk", ParcelSent, handle)
        manager.start()

        broker.send_foreign(b'{"specversion": "1.0", "id": "e-1", "data": {"cut off', {})
        for event in parcels("p-1", 2):
            manager.publish_stored(stored(event))

        self._wait(calls, 1)
        assert len(broker.dead_letters()) == 2
        assert sum(labels[-1] is True for labels in metrics.so_far("consume_failed")) == 2

    def _wait_for_detail(self, manager: IEventManager, text: str) -> None:
        self._wait_until(lambda: text in _health(manager).detail, lambda: _health(manager))


def _health(manager: IEventManager) -> Any:  # noqa: ANN401  # the suites do not import its class
    return cast("Any", manager).check_health()
