"""The behaviour of every broker's ``IDeadLetterQueue``.

Subclass ``DeadLetterQueueTests`` and provide the ``broker`` fixture of the broker contract.
"""

import contextlib
import time
from concurrent.futures import ThreadPoolExecutor

import attrs
import pytest

from pragmatic_ddd.application.inbox import once
from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd.ports import Delivery
from pragmatic_ddd.testing.broker.binding import ParcelDesk, first_times, parcels
from pragmatic_ddd.testing.event_manager import ParcelLost, ParcelSent
from tests.broker_suites.broker_parts import contract_encoding
from tests.support.databases import sqlite_engine
from tests.support.inboxes import inbox_database

PATIENCE_SECONDS = 60
ALWAYS = 10**6


def no_progress(_):
    pass


def wait_for_letters(queue, count):
    deadline = time.monotonic() + PATIENCE_SECONDS
    while len(letters := list(queue.read())) != count:
        assert time.monotonic() < deadline, f"expected {count} dead letters, got {letters}"
        time.sleep(0.05)
    return letters


def ids_of(letters):
    return [letter.id for letter in letters]


def publish(manager, *events):
    for event in events:
        manager.publish_stored(contract_encoding()(event))


def set_failures(desk, events, times):
    for event in events:
        desk.fail(event, times=times)


def a_consumer(broker, desk, **options):
    manager = broker.manager(**options)
    manager.register_subscriber("desk", ParcelSent, desk.handle)
    manager.start()
    return manager


class DeadLetterQueueTests:
    """Each test starts few consumers and asserts much, because joining a group is slow."""

    def test_a_group_without_dead_letters_has_an_empty_queue(self, broker):
        manager = broker.manager()
        queue = manager.dead_letter_queue()

        assert queue.group == broker.group
        assert list(queue.read()) == []
        assert queue.redrive(["0-0", "unknown"], no_progress) == 0
        assert queue.discard(["0-0", "unknown"], no_progress) == 0
        assert not type(queue)(attrs.evolve(manager.config, consumer_group="a-typo")).exists()
        with pytest.raises(ConfigurationError, match="consumer-group"):
            type(queue)(attrs.evolve(manager.config, consumer_group=None))

    def test_dead_letters_are_read_discarded_and_redriven_to_their_group_only(self, broker, caplog):
        desk, other_desk = ParcelDesk(), ParcelDesk()
        *events, live = parcels("p-1", 5)
        set_failures(desk, events, ALWAYS)
        manager = a_consumer(broker, desk)
        a_consumer(broker, other_desk, group=f"{broker.group}-other")
        queue = manager.dead_letter_queue()
        publish(manager, *events)
        broker.send_foreign(b"\x01 no JSON", {"type": ParcelSent.event_type})
        letters = wait_for_letters(queue, 5)

        assert queue.exists()
        (unreadable,) = [letter for letter in letters if letter.problem]
        readable = [letter for letter in letters if not letter.problem]
        assert unreadable.payload == b"\x01 no JSON"
        assert [letter.message_id for letter in readable] == [event.event_id for event in events]
        self._assert_describes(readable[0], events[0], broker)
        assert f"was dead-lettered to {broker.group}-dead-letter" in caplog.text
        self._assert_looking_changes_nothing(queue, letters)

        assert queue.discard([readable[3].id, "unknown"], no_progress) == 1
        assert queue.redrive([readable[3].id, unreadable.id], no_progress) == 0

        set_failures(desk, [events[0], events[1], events[3]], 0)
        progress = []
        assert queue.redrive(ids_of(reversed(letters)), progress.append) == sum(progress) == 3
        (again,) = [letter for letter in wait_for_letters(queue, 2) if letter.id != unreadable.id]
        assert desk.numbers_done("p-1") == [0, 1]
        assert again.message_id == events[2].event_id
        assert again.id not in ids_of(letters)

        set_failures(desk, events, 0)
        assert queue.redrive([again.id], no_progress) == 1
        assert queue.discard([unreadable.id], no_progress) == 1
        publish(manager, live)
        desk.done.wait_for(4, PATIENCE_SECONDS)
        other_desk.done.wait_for(5, PATIENCE_SECONDS)
        assert desk.numbers_done("p-1") == [0, 1, 2, 4]
        assert other_desk.numbers_done("p-1") == [0, 1, 2, 3, 4]
        assert list(queue.read()) == []

    def test_an_interrupted_redrive_is_repeated_and_both_inboxes_apply_it_once(
        self, broker, tmp_path
    ):
        from_version_1 = [
            ParcelSent(aggregate_id="p-1", number=number).placed_at(number, 0)
            for number in (1, 2, 3)
        ]
        with inbox_database(sqlite_engine(tmp_path)) as database:
            desks = {"message": ParcelDesk(), "watermark": ParcelDesk(), "steady": ParcelDesk()}
            inboxes = [database.message_inbox, database.watermark_inbox, database.message_inbox]
            manager = broker.manager()
            for (name, desk), inbox in zip(desks.items(), inboxes, strict=True):
                handler = once(inbox(), name, lambda event, _, desk=desk: desk.handle(event))
                manager.register_subscriber(name, ParcelSent, handler)
            end = ParcelDesk()
            manager.register_subscriber("end", ParcelLost, lambda event: end.done.add("end", event))
            set_failures(desks["message"], from_version_1, ALWAYS)
            set_failures(desks["watermark"], from_version_1[:1], ALWAYS)  # it is passed
            manager.start()
            publish(manager, *from_version_1)
            queue = manager.dead_letter_queue()
            ids = ids_of(wait_for_letters(queue, 3))
            for desk in desks.values():
                set_failures(desk, from_version_1, 0)

            def interrupt(_):
                raise KeyboardInterrupt

            with pytest.raises(KeyboardInterrupt):
                queue.redrive(ids, interrupt)
            queue.redrive(ids, no_progress)

            publish(manager, ParcelLost(aggregate_id="p-1"))
            end.done.wait_for(1, PATIENCE_SECONDS)
            done = {name: desk.numbers_done("p-1") for name, desk in desks.items()}
            assert done == {"message": [1, 2, 3], "watermark": [2, 3, 1], "steady": [1, 2, 3]}
            assert list(queue.read()) == []
            manager.shutdown()

    @pytest.mark.slow
    def test_a_delayed_subscribers_dead_letter_is_redriven_to_that_subscriber(self, broker):
        now, later = ParcelDesk(), ParcelDesk()
        (event,) = parcels("p-1", 1)
        later.fail(event, times=ALWAYS)
        manager = broker.manager()
        manager.register_subscriber("now", ParcelSent, now.handle)
        manager.register_subscriber("later", ParcelSent, later.handle, delivery=Delivery.DELAYED)
        manager.start()
        publish(manager, event)
        queue = manager.dead_letter_queue()
        letters = wait_for_letters(queue, 1)
        later.fail(event, times=0)

        assert queue.redrive(ids_of(letters), no_progress) == 1

        later.done.wait_for(1, PATIENCE_SECONDS)
        assert now.numbers_tried("p-1") == [0]

    @pytest.mark.slow
    def test_many_aggregates_are_redriven_in_order(self, broker):
        desk = ParcelDesk()
        names = [f"p-{number}" for number in range(10)]
        events = [ParcelSent(aggregate_id=name, number=n) for n in range(4) for name in names]
        set_failures(desk, events, ALWAYS)
        manager = a_consumer(broker, desk)
        publish(manager, *events)
        queue = manager.dead_letter_queue()
        letters = wait_for_letters(queue, len(events))
        self._assert_looking_changes_nothing(queue, letters)
        set_failures(desk, events, 0)

        assert queue.redrive(ids_of(letters), no_progress) == len(events)

        desk.done.wait_for(len(events), PATIENCE_SECONDS)
        assert [first_times(desk.numbers_done(name)) for name in names] == [[0, 1, 2, 3]] * 10
        assert list(queue.read()) == []

    @pytest.mark.slow
    def test_an_event_that_failed_again_is_still_redriven_before_its_successors(self, broker):
        desk = ParcelDesk()
        events = [ParcelSent(aggregate_id="p-1", number=n).placed_at(n, 0) for n in (1, 2, 3)]
        set_failures(desk, events, ALWAYS)
        manager = a_consumer(broker, desk)
        publish(manager, *events)
        queue = manager.dead_letter_queue()
        queue.redrive(ids_of(wait_for_letters(queue, 3))[:1], no_progress)
        letters = wait_for_letters(queue, 3)
        set_failures(desk, events, 0)

        assert queue.redrive(ids_of(letters), no_progress) == 3

        desk.done.wait_for(3, PATIENCE_SECONDS)
        assert first_times(desk.numbers_done("p-1")) == [1, 2, 3]

    def _assert_describes(self, letter, event, broker):
        assert letter.payload == contract_encoding()(event).payload
        assert (letter.topic, letter.event_type) == (broker.topic, event.event_type)
        assert (letter.aggregate_type, letter.aggregate_id) == ("contract.parcel", "p-1")
        assert "no shelf for p-1-0" in letter.error
        assert letter.attempts >= 1
        assert letter.failed_at >= event.occurred_at

    def _assert_looking_changes_nothing(self, queue, letters):
        with contextlib.closing(queue.read()) as partly:
            next(partly)
        with ThreadPoolExecutor(2) as operators:
            looks = list(operators.map(lambda _: list(queue.read()), range(2)))
        assert looks == [letters, letters]
