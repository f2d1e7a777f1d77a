"""Broker contract tests for publishing: confirmations, limits and permissions."""

import datetime as dt
from collections.abc import Sequence

import attrs
import pytest

from pragmatic_ddd.errors import (
    BrokerUnavailableError,
    EventPublishError,
    EventRejectedError,
)
from pragmatic_ddd.ports import (
    IEventManager,
    IPipelinedEventPublisher,
    IRunPublisher,
    OutboxMessage,
    OutboxStatus,
    Receipt,
)
from pragmatic_ddd.testing.broker.binding import (
    BrokerBinding,
    BrokerMessage,
    ContractOutbox,
    IBrokerUnderTest,
    Stored,
    ToldMetrics,
    parcels,
)
from pragmatic_ddd.testing.event_manager import ParcelSent, a_parcel


@attrs.frozen
class _WithoutDestination:
    """Hides an event manager's topic, so that managers with different ones can share an outbox."""

    _manager: IEventManager

    @property
    def longest_call(self) -> dt.timedelta:
        return self._manager.longest_call

    @property
    def side_by_side(self) -> int:
        return self._manager.side_by_side

    def publish_stored(self, message: OutboxMessage) -> Receipt:
        return self._manager.publish_stored(message)


class BrokerPublishingContract(BrokerBinding):
    """Tests that confirmed messages are stored intact and that failures are classified."""

    def test_confirmed_message_keeps_its_payload_and_attributes(
        self, manager: IEventManager, broker: IBrokerUnderTest, stored: Stored
    ) -> None:
        manager.start()
        message = _with_position_and_headers(stored(a_parcel(7)))

        receipt = manager.publish_stored(message)

        assert receipt.text
        (found,) = broker.messages()
        assert found.body == message.payload
        expected = {
            "specversion": "1.0",
            "id": message.message_id,
            "type": "contract.parcel.sent",
            "subject": "p-1",
            "aggregatetype": "contract.parcel",
            "aggregateversion": "3",
            "eventindex": "1",
            "eventversion": "1",
            "datacontenttype": "application/json",
            "correlationid": "c-1",
            "traceparent": "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01",
        }
        assert {name: found.attributes.get(name) for name in expected} == expected
        assert found.attributes["source"]

    def test_unicode_and_special_characters_arrive_unchanged(
        self, manager: IEventManager, broker: IBrokerUnderTest, stored: Stored
    ) -> None:
        manager.start()
        message = attrs.evolve(
            stored(a_parcel()),
            aggregate_id="Größe\u00a0订单\u3000\N{GRINNING FACE} a=b;c,d%20\u200c",
            payload='{"note": "Größe 订单 \N{GRINNING FACE} \\" \\\\"}'.encode(),
            headers={"tenant": "Zürich 订单", "correlation-id": "ü %41"},
        )

        manager.publish_stored(message)

        (found,) = broker.messages()
        assert found.body == message.payload
        assert found.attributes["subject"] == message.aggregate_id
        assert found.attributes["correlationid"] == "ü %41"
        assert "Zürich 订单" in found.attributes["headers"]

    def test_addressed_message_names_its_subscriber(
        self, manager: IEventManager, broker: IBrokerUnderTest
    ) -> None:
        manager.start()

        manager.publish(a_parcel(), subscriber="stock", only_this=True)
        manager.publish(a_parcel())

        first, second = broker.messages()
        assert (first.attributes["subscriber"], first.attributes["onlythis"]) == ("stock", "true")
        assert not {"subscriber", "onlythis", "consumergroup"} & set(second.attributes)

    def test_receipt_is_stored_in_the_outbox_row(
        self, manager: IEventManager, stored: Stored, outbox: ContractOutbox
    ) -> None:
        manager.start()
        messages = [stored(event) for event in (*parcels("a", 2), *parcels("b", 1))]
        outbox.store.store(messages)

        outbox.relay_once(manager)

        entries = [outbox.store.find(message.message_id) for message in messages]
        assert [entry.status for entry in entries if entry] == [OutboxStatus.SENT] * 3
        assert len({entry.receipt for entry in entries if entry and entry.receipt}) == 3

    def test_republishing_sends_an_identical_message(
        self, manager: IEventManager, broker: IBrokerUnderTest, stored: Stored
    ) -> None:
        manager.start()
        message = stored(a_parcel(7))

        manager.publish_stored(message)
        manager.publish_stored(message)

        first, second = broker.messages()
        assert _content(first) == _content(second)

    def test_direct_publishing_is_counted(
        self, broker: IBrokerUnderTest, metrics: ToldMetrics
    ) -> None:
        manager = broker.manager(metrics=metrics)
        with pytest.raises(EventPublishError):
            manager.publish(a_parcel())
        manager.start()

        manager.publish(a_parcel())

        assert [labels[0] for labels in metrics.so_far("published")] == [ParcelSent.event_type]
        assert len(metrics.so_far("publish_failed")) == 1

    def test_publish_many_confirms_each_message(
        self, manager: IEventManager, broker: IBrokerUnderTest, stored: Stored
    ) -> None:
        publisher = self._pipelined(manager)
        manager.start()
        messages = [stored(ParcelSent(aggregate_id=f"p-{number}")) for number in range(100)]

        results = publisher.publish_many(messages)

        assert [type(result) for result in results] == [Receipt] * 100
        assert len(set(results)) == 100
        sent = {message.message_id for message in messages}
        assert {found.attributes["id"] for found in broker.messages()} == sent

    def test_rejected_message_does_not_fail_the_rest_of_the_batch(
        self, manager: IEventManager, broker: IBrokerUnderTest, stored: Stored
    ) -> None:
        publisher = self._pipelined(manager)
        manager.start()
        messages = [stored(ParcelSent(aggregate_id=f"p-{number}")) for number in range(5)]
        messages[2] = attrs.evolve(messages[2], payload=self._too_large())

        results = publisher.publish_many(messages)

        kinds = [type(result) for result in results]
        assert kinds == [Receipt, Receipt, EventRejectedError, Receipt, Receipt]
        rejected = results[2]
        assert isinstance(rejected, EventRejectedError)
        assert rejected.event_id == messages[2].message_id
        assert len(broker.messages()) == 4

    def test_runs_are_stored_in_order_and_in_the_single_message_format(
        self, manager: IEventManager, broker: IBrokerUnderTest, stored: Stored
    ) -> None:
        publisher = self._started_run_publisher(manager)
        lengths = {"a": 40, "b": 1, "c": 3}
        runs = [
            [stored(event) for event in parcels(name, count)] for name, count in lengths.items()
        ]
        runs[0][1] = attrs.evolve(runs[0][1], headers={"tenant": "Zürich 订单"})

        results = _publish_to_the_end(publisher, runs)
        manager.publish_stored(runs[0][1])

        assert [[type(result) for result in own] for own in results] == [
            [Receipt] * len(run) for run in runs
        ]
        assert len({receipt for own in results for receipt in own}) == sum(lengths.values())
        found = broker.messages()
        for run, expected in zip(runs, ([*runs[0], runs[0][1]], *runs[1:]), strict=True):
            assert _ids_of(run[0].aggregate_id, found) == [row.message_id for row in expected]
        in_run, alone = (
            record for record in found if record.attributes["id"] == runs[0][1].message_id
        )
        assert _content(in_run) == _content(alone)

    def test_a_run_ends_at_a_rejected_message_and_other_runs_continue(
        self, manager: IEventManager, broker: IBrokerUnderTest, stored: Stored
    ) -> None:
        publisher = self._started_run_publisher(manager)
        runs = [[stored(event) for event in parcels(name, 4)] for name in "abc"]
        for run, index in ((runs[0], 2), (runs[1], 0)):
            run[index] = attrs.evolve(run[index], payload=self._too_large())

        results = _publish_to_the_end(publisher, runs)

        assert [[type(result) for result in own] for own in results] == [
            [Receipt, Receipt, EventRejectedError],
            [EventRejectedError],
            [Receipt] * 4,
        ]
        assert getattr(results[0][2], "event_id", None) == runs[0][2].message_id
        found = broker.messages()
        for run, count in zip(runs, (2, 0, 4), strict=True):
            assert _ids_of(run[0].aggregate_id, found) == [row.message_id for row in run[:count]]

    def test_a_run_after_shutdown_is_an_outage(
        self, manager: IEventManager, broker: IBrokerUnderTest, stored: Stored
    ) -> None:
        publisher = self._started_run_publisher(manager)
        manager.shutdown()

        try:
            ((result,),) = publisher.publish_runs([[stored(event) for event in parcels("a", 2)]])
        except BrokerUnavailableError as error:
            result = error

        assert isinstance(result, BrokerUnavailableError)
        assert not broker.messages()

    def test_oversized_body_is_rejected_permanently(
        self, manager: IEventManager, broker: IBrokerUnderTest, stored: Stored
    ) -> None:
        body = self._too_large()
        manager.start()

        with pytest.raises(EventRejectedError) as caught:
            manager.publish_stored(attrs.evolve(stored(a_parcel()), payload=body))

        assert not caught.value.retryable
        assert caught.value.topic == broker.topic
        assert manager.publish_stored(stored(a_parcel())).text
        assert len(broker.messages()) == 1

    def test_body_at_the_size_limit_is_accepted(
        self, manager: IEventManager, broker: IBrokerUnderTest, stored: Stored
    ) -> None:
        body = self._too_large()[:-1]
        manager.start()

        manager.publish_stored(attrs.evolve(stored(a_parcel()), payload=body))

        (found,) = broker.messages()
        assert len(found.body) == self.largest_body_bytes

    def test_invalid_topic_name_is_a_retryable_error(
        self, broker: IBrokerUnderTest, stored: Stored
    ) -> None:
        """The configuration is at fault, so the event can be published once it is fixed."""
        if self.misnamed_topic is None:
            pytest.skip("this broker accepts every topic name")
        manager = broker.manager(topic=self.misnamed_topic)
        manager.start()

        with pytest.raises(EventPublishError) as caught:
            manager.publish_stored(stored(a_parcel()))

        assert caught.value.retryable
        assert not isinstance(caught.value, BrokerUnavailableError)

    def test_empty_topic_name_is_a_retryable_error(
        self, broker: IBrokerUnderTest, stored: Stored
    ) -> None:
        manager = broker.manager(topic="")
        manager.start()

        with pytest.raises(EventPublishError) as caught:
            manager.publish_stored(stored(a_parcel()))

        assert caught.value.retryable
        assert not isinstance(caught.value, BrokerUnavailableError)

    def test_missing_topic_is_created_or_is_a_retryable_error(
        self, broker: IBrokerUnderTest, stored: Stored
    ) -> None:
        topic = f"{broker.topic}-missing"
        manager = broker.manager(topic=topic)
        manager.start()

        if self.error_of_missing_topic is None:
            assert manager.publish_stored(stored(a_parcel())).text
            assert len(broker.messages(topic)) == 1
            return
        with pytest.raises(self.error_of_missing_topic) as caught:
            manager.publish_stored(stored(a_parcel()))
        assert type(caught.value) is self.error_of_missing_topic
        assert caught.value.retryable

    def _pipelined(self, manager: IEventManager) -> IPipelinedEventPublisher:
        if not callable(getattr(manager, "publish_many", None)):
            pytest.skip("this event manager does not support pipelined batches")
        return manager  # type: ignore[return-value]  # publish_many was checked above

    def _started_run_publisher(self, manager: IEventManager) -> IRunPublisher:
        if hasattr(manager, "publish_runs"):
            manager.start()
        if not getattr(manager, "publishes_runs", False):
            pytest.skip("this event manager does not publish runs")
        return manager  # type: ignore[return-value]  # checked above

    def _too_large(self) -> bytes:
        if self.largest_body_bytes is None:
            pytest.skip("this binding declares no body size limit")
        head, tail = b'{"note": "', b'"}'
        filling = self.largest_body_bytes + 1 - len(head) - len(tail)
        return head + b"x" * filling + tail


class BrokerRefusingContract(BrokerBinding):
    """Tests that a missing write permission is retryable, since the event itself is valid."""

    def test_missing_write_permission_is_a_retryable_error(
        self, unauthorised: IEventManager | None, broker: IBrokerUnderTest, stored: Stored
    ) -> None:
        manager = self._unauthorised(unauthorised)
        manager.start()
        message = stored(a_parcel())

        with pytest.raises(EventPublishError) as caught:
            manager.publish_stored(message)

        assert type(caught.value) is self.error_of_unauthorised
        assert caught.value.retryable
        assert caught.value.event_id == message.message_id
        assert not broker.messages()

    def test_event_stays_pending_while_write_permission_is_missing(
        self,
        unauthorised: IEventManager | None,
        manager: IEventManager,
        stored: Stored,
        outbox: ContractOutbox,
    ) -> None:
        without_permission = self._unauthorised(unauthorised)
        without_permission.start()
        manager.start()
        message = stored(a_parcel())
        outbox.store.store([message])

        outbox.relay_once(_WithoutDestination(without_permission))

        entry = outbox.store.find(message.message_id)
        assert entry is not None
        assert entry.status is OutboxStatus.PENDING
        assert entry.last_error

        def is_sent() -> bool:
            outbox.relay_once(_WithoutDestination(manager))
            found = outbox.store.find(message.message_id)
            return found is not None and found.status is OutboxStatus.SENT

        self._wait_until(is_sent, lambda: outbox.store.find(message.message_id))

    def _unauthorised(self, manager: IEventManager | None) -> IEventManager:
        if manager is None:
            pytest.skip("this binding provides no unauthorised event manager")
        return manager


def _publish_to_the_end(
    publisher: IRunPublisher, runs: Sequence[Sequence[OutboxMessage]]
) -> list[list[Receipt | Exception]]:
    """Pass the rest of each run again, as the relay does, until it is confirmed or has failed."""
    results: list[list[Receipt | Exception]] = [[] for _ in runs]
    while unfinished := [
        (run[len(own) :], own)
        for run, own in zip(runs, results, strict=True)
        if len(own) < len(run) and all(isinstance(result, Receipt) for result in own)
    ]:
        returned = publisher.publish_runs([rest for rest, _ in unfinished])
        for (rest, own), new in zip(unfinished, returned, strict=True):
            assert 0 < len(new) <= len(rest)
            own.extend(new)
    return results


def _ids_of(aggregate_id: str, found: Sequence[BrokerMessage]) -> list[str]:
    return [
        record.attributes["id"] for record in found if record.attributes["subject"] == aggregate_id
    ]


def _with_position_and_headers(message: OutboxMessage) -> OutboxMessage:
    headers = {
        "correlation-id": "c-1",
        "traceparent": "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01",
    }
    return attrs.evolve(message, aggregate_version=3, event_index=1, headers=headers)


def _content(message: BrokerMessage) -> tuple[bytes, dict[str, str]]:
    return message.body, dict(message.attributes)
