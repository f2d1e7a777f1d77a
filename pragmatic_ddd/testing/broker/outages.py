"""Broker contract tests for outages, unresponsive brokers and consumer shutdown."""

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager

import pytest

from pragmatic_ddd.errors import (
    BrokerUnavailableError,
    EventPublishError,
    EventUnconfirmedError,
    InfrastructureError,
)
from pragmatic_ddd.ports import IEventManager, OutboxStatus
from pragmatic_ddd.testing.broker.binding import (
    BrokerBinding,
    ContractOutbox,
    IBrokerUnderTest,
    ParcelDesk,
    SlowDesk,
    Stored,
    expect_numbers,
    first_times,
    parcels,
)
from pragmatic_ddd.testing.event_manager import ParcelSent, SubscriberCalls, a_parcel

_MARGIN_SECONDS = 1.0
_MAX_STALL_SECONDS = 5.0
_POLL_SECONDS = 0.1


class BrokerOutageContract(BrokerBinding):
    """Tests that calls time out during an outage and that recovery is automatic."""

    def test_publish_fails_in_time_while_the_broker_is_down(
        self, broker: IBrokerUnderTest, manager: IEventManager, stored: Stored
    ) -> None:
        self._require_outage()
        manager.start()
        self._publish_until_confirmed(manager, stored, a_parcel(0))

        with broker.outage():
            self._fails_in_time(manager, stored)

        self._publish_until_confirmed(manager, stored, a_parcel(2))

    def test_publish_fails_in_time_while_the_broker_is_unresponsive(
        self, broker: IBrokerUnderTest, manager: IEventManager, stored: Stored
    ) -> None:
        self._require_silence()
        manager.start()
        self._publish_until_confirmed(manager, stored, a_parcel(0))

        with broker.silence():
            self._fails_in_time(manager, stored)

        self._publish_until_confirmed(manager, stored, a_parcel(2))

    def test_publish_many_fails_in_time_while_the_broker_is_down(
        self, broker: IBrokerUnderTest, manager: IEventManager, stored: Stored
    ) -> None:
        self._require_outage()
        self._many_fail_in_time(manager, stored, broker.outage)

    def test_publish_many_fails_in_time_while_the_broker_is_unresponsive(
        self, broker: IBrokerUnderTest, manager: IEventManager, stored: Stored
    ) -> None:
        self._require_silence()
        self._many_fail_in_time(manager, stored, broker.silence)

    def test_consumer_resumes_automatically_after_an_outage(
        self, broker: IBrokerUnderTest, manager: IEventManager, stored: Stored
    ) -> None:
        self._require_outage()
        desk = ParcelDesk()
        manager.register_subscriber("desk", ParcelSent, desk.handle)
        manager.start()
        first, second, third = parcels("p-1", 3)
        self._publish_until_confirmed(manager, stored, first)
        desk.done.wait_for(1, self._seconds)

        with broker.outage():
            self._fails_in_time(manager, stored, second)
        self._publish_until_confirmed(manager, stored, second)
        self._publish_until_confirmed(manager, stored, third)

        self._wait_until(
            lambda: first_times(desk.numbers_done("p-1")) == [0, 1, 2],
            lambda: desk.numbers_done("p-1"),
        )

    def test_outage_during_a_handler_loses_and_reorders_no_event(
        self, broker: IBrokerUnderTest, manager: IEventManager, stored: Stored
    ) -> None:
        """An event may be handled twice if its acknowledgement is lost in the outage."""
        self._require_outage()
        slow = SlowDesk()
        manager.register_subscriber("desk", ParcelSent, slow.handle)
        manager.start()
        first, second = parcels("p-1", 2)
        for event in (first, second):
            self._publish_until_confirmed(manager, stored, event)
        slow.begun.wait_for(1, self._seconds)

        with broker.outage():
            slow.go_on.set()
            slow.done.wait_for(1, self._seconds)

        self._wait_until(
            lambda: any(event == second for _, event in slow.done.so_far()), slow.done.so_far
        )
        done = [event for _, event in slow.done.so_far()]
        assert list(dict.fromkeys(done)) == [first, second]

    def test_outage_does_not_use_outbox_attempts(
        self,
        broker: IBrokerUnderTest,
        manager: IEventManager,
        stored: Stored,
        outbox: ContractOutbox,
    ) -> None:
        self._require_outage()
        manager.start()
        self._publish_until_confirmed(manager, stored, a_parcel(0))
        message = stored(a_parcel(1))
        outbox.store.store([message])

        with broker.outage():
            outbox.relay_once(manager)

            entry = outbox.store.find(message.message_id)
            assert entry is not None
            assert (entry.status, entry.attempts) == (OutboxStatus.PENDING, 0)
            assert entry.last_error

        def is_sent() -> bool:
            outbox.relay_once(manager)
            found = outbox.store.find(message.message_id)
            return found is not None and found.status is OutboxStatus.SENT

        self._wait_until(is_sent, lambda: outbox.store.find(message.message_id))

    def test_start_can_be_retried_after_an_outage(
        self, broker: IBrokerUnderTest, manager: IEventManager, stored: Stored
    ) -> None:
        """Starting during an outage may succeed or fail, but the manager must work afterwards."""
        self._require_outage()
        desk = ParcelDesk()
        manager.register_subscriber("desk", ParcelSent, desk.handle)
        with broker.outage():
            started = self._starts(manager)

        self._wait_until(lambda: started or self._starts(manager), lambda: "not started")
        self._publish_until_confirmed(manager, stored, a_parcel(1))

        desk.done.wait_for(1, self._seconds)

    def test_shutdown_completes_while_the_broker_is_down(
        self, broker: IBrokerUnderTest, manager: IEventManager, stored: Stored
    ) -> None:
        self._require_outage()
        desk = ParcelDesk()
        manager.register_subscriber("desk", ParcelSent, desk.handle)
        manager.start()
        self._publish_until_confirmed(manager, stored, a_parcel(0))
        desk.done.wait_for(1, self._seconds)

        with broker.outage():
            begun = time.monotonic()
            manager.shutdown()
            assert time.monotonic() - begun < self._seconds

    def _fails_in_time(
        self, manager: IEventManager, stored: Stored, event: ParcelSent | None = None
    ) -> None:
        message = stored(event or a_parcel(1))
        with _within_longest_call(manager), pytest.raises(EventPublishError) as caught:
            manager.publish_stored(message)
        assert type(caught.value) in {BrokerUnavailableError, EventUnconfirmedError}
        assert caught.value.event_id == message.message_id

    def _many_fail_in_time(
        self,
        manager: IEventManager,
        stored: Stored,
        disturbed: Callable[[], AbstractContextManager[None]],
    ) -> None:
        publish_many = getattr(manager, "publish_many", None)
        if publish_many is None:
            pytest.skip("this event manager does not support pipelined batches")
        manager.start()
        messages = [stored(ParcelSent(aggregate_id=f"p-{number}")) for number in range(20)]
        publish_many(messages)

        with disturbed(), _within_longest_call(manager):
            try:
                results = publish_many(messages)
            except BrokerUnavailableError as error:
                results = [error] * len(messages)

        assert len(results) == len(messages)
        kinds = {type(result) for result in results}
        assert kinds <= {BrokerUnavailableError, EventUnconfirmedError}
        self._publish_until_confirmed(manager, stored, a_parcel(2))

    def _publish_until_confirmed(
        self, manager: IEventManager, stored: Stored, event: ParcelSent
    ) -> None:
        """Resend the same message until it is confirmed, as the outbox does.

        Also use this before an outage: a first send can time out on a busy machine.
        """
        message = stored(event)
        deadline = time.monotonic() + self._seconds
        while True:
            try:
                manager.publish_stored(message)
            except BrokerUnavailableError, EventUnconfirmedError:
                assert time.monotonic() < deadline, "the message was not confirmed in time"
                time.sleep(_POLL_SECONDS)
            else:
                return

    def _starts(self, manager: IEventManager) -> bool:
        try:
            manager.start()
        except InfrastructureError as error:
            if not error.retryable:
                raise
            return False
        return True

    def _require_outage(self) -> None:
        if not self.can_be_cut_off:
            pytest.skip("this binding cannot simulate an outage")

    def _require_silence(self) -> None:
        if not self.can_be_silenced:
            pytest.skip("this binding cannot simulate an unresponsive broker")


class BrokerLifeContract(BrokerBinding):
    """Tests that a shutdown loses no events and that another consumer takes over."""

    def test_shutdown_waits_for_the_running_handler_and_releases_other_events(
        self, broker: IBrokerUnderTest, stored: Stored
    ) -> None:
        slow, desk = SlowDesk(), ParcelDesk()
        leaving = broker.manager()
        leaving.register_subscriber("desk", ParcelSent, slow.handle)
        leaving.start()
        for event in parcels("p-1", 20):
            leaving.publish_stored(stored(event))
        slow.begun.wait_for(1, self._seconds)

        with _in_background(leaving.shutdown):
            slow.go_on.set()

        done = _numbers(slow.done)
        assert done[:1] == [0]
        assert _numbers(slow.begun) == done
        self._require_handover()
        self._start_consumer(broker, desk)
        rest = list(range(len(done), 20))
        desk.done.wait_for(len(rest), self._seconds)
        expect_numbers(desk.numbers_tried("p-1"), rest)

    def test_event_is_redelivered_after_the_shutdown_timeout(
        self, broker: IBrokerUnderTest, stored: Stored
    ) -> None:
        self._require_handover()
        slow, desk = SlowDesk(), ParcelDesk()
        leaving = broker.manager()
        leaving.register_subscriber("desk", ParcelSent, slow.handle)
        leaving.start()
        try:
            for event in parcels("p-1", 2):
                leaving.publish_stored(stored(event))
            slow.begun.wait_for(1, self._seconds)

            leaving.shutdown()

            self._start_consumer(broker, desk)
            # Not the number of calls: a rebalance can deliver the first event twice.
            self._wait_until(lambda: 1 in desk.numbers_done("p-1"), desk.done.so_far)
        finally:
            slow.go_on.set()
        expect_numbers(first_times(desk.numbers_done("p-1")), [0, 1])

    def _start_consumer(self, broker: IBrokerUnderTest, desk: ParcelDesk) -> IEventManager:
        """Start and return another consumer in the group."""
        consumer = broker.manager()
        consumer.register_subscriber("desk", ParcelSent, desk.handle)
        consumer.start()
        return consumer


def _numbers(calls: SubscriberCalls) -> list[int]:
    return [event.number for _, event in calls.so_far() if isinstance(event, ParcelSent)]


@contextmanager
def _within_longest_call(manager: IEventManager) -> Iterator[None]:
    """Assert that the block finishes within the manager's ``longest_call``.

    Time during which the whole process was stalled, for example on an overloaded machine, is
    not counted. It is measured by how late a sleeping thread wakes up.
    """
    finished = threading.Event()
    stalls: list[float] = []

    def measure_stalls() -> None:
        while not finished.is_set():
            wake_at = time.monotonic() + _POLL_SECONDS
            finished.wait(_POLL_SECONDS)
            stalls.append(max(0.0, time.monotonic() - wake_at))

    with _in_background(measure_stalls):
        started = time.monotonic()
        try:
            yield
        finally:
            elapsed = time.monotonic() - started
            finished.set()
    stalled = min(sum(stalls), _MAX_STALL_SECONDS)
    assert elapsed - stalled < manager.longest_call.total_seconds() + _MARGIN_SECONDS


@contextmanager
def _in_background(work: Callable[[], object]) -> Iterator[None]:
    """Run ``work`` in another thread during the block, then wait for it to finish."""
    thread = threading.Thread(target=work)
    thread.start()
    try:
        yield
    finally:
        thread.join()
