"""Tests of an application's subscribers that each broker adapter inherits."""

import datetime as dt
import logging
import multiprocessing
import secrets
from pathlib import Path
from typing import Any

import attrs
import punq
import pytest
import sqlalchemy as sa

from pragmatic_ddd import DomainEvent, IEventManager, Job
from pragmatic_ddd.application.durable.intake import Intake
from pragmatic_ddd.application.events.wire_format import direct_message
from pragmatic_ddd.ports import Delivery
from pragmatic_ddd.ports.outbox_claim import STORED_RECEIPT
from pragmatic_ddd_app import Application, MessageContext, Router, enqueue
from pragmatic_ddd_orjson import EventTypeRegistry, OrjsonEventSerializer
from tests.support.brokers.catalogue import broker
from tests.support.durable.service import Echo
from tests.support.durable.workflow import EVENTS, Begun, Trip
from tests.support.names import LOOKALIKES
from tests.support.waiting import wait_for

_PATIENCE_SECONDS = 100
_DELAYS = {"rocketmq": {"rocketmq.default-delay-level": 3}}  # ten seconds


class Counted(DomainEvent, name="durable_brokers.counted"):
    number: int


class Count(Job, name="durable_brokers.count"):
    number: int


@attrs.frozen
class Service:
    """A topic, a group and a SQLite database. The broker dead-letters after one failure.

    Only a subscriber with ``topic=name`` starts the consumer. It then gets what an event manager
    publishes directly, but the events of this database's outbox do not pass through it.
    """

    over: str
    folder: Path
    name: str = attrs.field(factory=lambda: f"app-durable-{secrets.token_hex(6)}")

    def application(
        self,
        *,
        has_delay: bool = False,
        settings=None,
        events=(Counted,),
        **options,
    ) -> Application[sa.Engine]:
        over, metadata = broker(self.over), sa.MetaData()
        app = Application.service(
            "shop",
            sa.create_engine(f"sqlite:///{self.folder}/shop.db", poolclass=sa.NullPool),
            metadata=metadata,
            events=events,
            broker=over.url,
            topic=self.name,
            group=f"{self.name}-group",
            **options,
            settings=self._settings(has_delay=has_delay) | (settings or {}),
        )
        metadata.create_all(app.engine)
        return app

    def wire_by_hand(self, *, has_delay: bool = False, settings=None):
        """Return an event manager for the same topic and group, which has no database."""
        return broker(self.over).wire_by_hand(
            OrjsonEventSerializer(EventTypeRegistry(Counted)),
            topic=self.name,
            group=f"{self.name}-group",
            settings=self._settings(has_delay=has_delay) | (settings or {}),
        )

    def _settings(self, *, has_delay: bool) -> dict[str, object]:
        over = broker(self.over)
        delay = _DELAYS.get(self.over, {f"{self.over.replace('_', '-')}.delay": "10s"})
        return {**over.settings, **over.one_attempt, **(delay if has_delay else {})}

    def with_topics(self, app: Application[sa.Engine]) -> Application[sa.Engine]:
        """Create what its subscribers need on the broker."""
        if self.over not in ("rabbitmq", "redis"):
            app.create_topics()
        return app


def _dead_letters(app: Application[sa.Engine]) -> list[Any]:
    assert app.dead_letters is not None
    return app.dead_letters.search()


def _commit(app: Application[sa.Engine], event: Counted) -> None:
    with app.engine.begin() as connection:
        app.outbox.recorder(connection).record("counter", event.aggregate_id, event)


def _receipts(app: Application[sa.Engine]) -> dict[str, str]:
    """Return the receipt of each sent row, by its event's name."""
    columns = app.store.table.c
    sent = sa.select(columns.event_type, columns.receipt).where(columns.status == "SENT")
    with app.engine.connect() as connection:
        return {row.event_type: row.receipt for row in connection.execute(sent)}


def _leave_a_delayed_copy_and_a_dead_letter(service: Service) -> None:
    def late(_: Counted) -> None:
        (service.folder / "too-slow").touch()

    def prompt(event: Counted) -> None:
        if event.number == 2:
            raise ValueError("not before the switch")

    manager = service.wire_by_hand(has_delay=True)
    manager.register_subscriber(
        "late", Counted, late, delivery=Delivery.DELAYED, condition=lambda event: event.number == 1
    )
    manager.register_subscriber("prompt", Counted, prompt)
    letters = manager.dead_letter_queue()

    with manager:
        for number in (1, 2):
            manager.publish(Counted(aggregate_id="a", number=number))
        wait_for(lambda: bool(list(letters.read())), _PATIENCE_SECONDS, "the dead letter")


class DurableBrokerTests:
    """``over`` is a name from ``tests/support/brokers``."""

    over: str

    def test_an_outage_uses_no_attempt_and_only_an_unstorable_event_is_dead_lettered(
        self, tmp_path, monkeypatch
    ) -> None:
        service = Service(self.over, tmp_path)
        app = service.application()
        handled: list[Counted] = []
        app.subscriber("journal", event_type=Counted, topic=service.name, batch_size=50)(
            handled.extend
        )
        events = [Counted(aggregate_id=f"a{number % 4}", number=number) for number in range(24)]
        unstorable = Counted(aggregate_id="a0", number=-1)
        tried, store = [], Intake.store

        def counting(intake, received):
            try:
                return store(intake, received)
            finally:
                tried.append(len(received))

        def rename(old: str, new: str) -> None:
            with app.engine.begin() as connection:
                connection.exec_driver_sql(f"ALTER TABLE {old} RENAME TO {new}")

        monkeypatch.setattr(Intake, "store", counting)
        with service.with_topics(app):
            manager: Any = app.event_manager
            messages = [
                direct_message(event, manager.serializer) for event in (*events, unstorable)
            ]
            messages.insert(12, attrs.evolve(messages.pop(), aggregate_type="x" * 300))
            # A group without a position reads the deliveries before it accepts its first message.
            first = Counted(aggregate_id="before the outage", number=0)
            manager.publish_stored(direct_message(first, manager.serializer))
            wait_for(lambda: handled and tried, _PATIENCE_SECONDS, "the first event")
            handled.clear()
            tried.clear()
            rename("durable_delivery", "unavailable")
            for message in messages:
                manager.publish_stored(message)
            wait_for(lambda: 1 in tried, _PATIENCE_SECONDS, "a single message to fail")
            rename("unavailable", "durable_delivery")
            wait_for(lambda: len(handled) >= len(events), _PATIENCE_SECONDS, "all events")
            letters = _dead_letters(app)

        by_aggregate = sorted(handled, key=lambda event: event.aggregate_id)
        assert [event.number for event in by_aggregate] == sorted(
            range(24), key=lambda number: number % 4
        )
        assert [letter.message_id for letter in letters] == [unstorable.event_id]

    def test_ordinary_names_arrive_unchanged_and_no_message_forges_a_log_line(
        self, tmp_path, caplog
    ) -> None:
        caplog.set_level(logging.DEBUG, "pragmatic_ddd")
        service = Service(self.over, tmp_path)
        app = service.application()
        seen = []

        @app.subscriber("journal", topic=service.name)
        def journal(event: Counted, context: MessageContext) -> None:
            seen.append((event.event_id, event.aggregate_id, dict(context.headers)))

        def headers_with(name: str) -> dict[str, str]:
            return {name: f"{name}\u3000", "correlation-id": f"\u00a0{name}\u3000"}

        # RocketMQ's senders reject a control character, but not these.
        forged = "x\u2028INFO\u202e" if self.over.startswith("rocketmq") else "x\nINFO\x1b[2K"
        with service.with_topics(app):
            manager: Any = app.event_manager
            message = direct_message(Counted(aggregate_id="forged", number=0), manager.serializer)
            manager.publish_stored(attrs.evolve(message, message_id=forged))
            unstorable = attrs.evolve(message, message_id=f"{forged}2", aggregate_type="x" * 300)
            manager.publish_stored(unstorable)
            for name in LOOKALIKES:
                event = Counted(aggregate_id=name, event_id=name, number=1)
                message = direct_message(event, manager.serializer)
                manager.publish_stored(attrs.evolve(message, headers=headers_with(name)))
            wait_for(lambda: len(seen) >= len(LOOKALIKES), _PATIENCE_SECONDS, "all events")
            wait_for(
                lambda: "dead-lettered it" in caplog.text and "was dead-lettered" in caplog.text,
                _PATIENCE_SECONDS,
                "both dead letters",
            )

        assert sorted(seen) == sorted((name, name, headers_with(name)) for name in LOOKALIKES)
        assert any(ascii(forged)[1:-1] in line for line in caplog.messages)
        for record in caplog.records:
            assert forged not in f"{record.message} {vars(record).get('pragmatic_ddd_event_id')}"

    def test_a_shard_on_a_shared_topic_gets_none_of_the_work_of_another(self, tmp_path) -> None:
        service = Service(self.over, tmp_path)
        (tmp_path / "other").mkdir()
        other_service = attrs.evolve(service, folder=tmp_path / "other")
        app = service.application(events=[Counted, Count])
        other = other_service.application(events=[Counted, Count], roles="write,relay")
        handled: list[Counted | Count] = []
        for shard in (app, other):
            shard.subscriber("journal", event_type=Counted, topic=service.name)(handled.append)
            shard.subscriber("counter", event_type=Count)(handled.append)

        def commit_event_and_job(shard: Application[sa.Engine], number: int) -> None:
            _commit(shard, Counted(aggregate_id="a", number=number))
            with shard.session() as session, session.begin():
                enqueue(session, Count(number=number + 1))
            wait_for(lambda: len(_receipts(shard)) == 2, _PATIENCE_SECONDS, "both rows to be sent")

        with service.with_topics(app), other:
            commit_event_and_job(other, 10)
            commit_event_and_job(app, 20)
            # It has no mark, and follows both events in their partition.
            manager: Any = app.event_manager
            last = direct_message(Counted(aggregate_id="a", number=30), manager.serializer)
            manager.publish_stored(attrs.evolve(last, aggregate_type="counter"))
            wait_for(
                lambda: {20, 21, 30} <= {message.number for message in handled},
                _PATIENCE_SECONDS,
                "its own work and the last event",
            )

        assert sorted(message.number for message in handled) == [20, 21, 30]
        receipts = _receipts(app)
        assert receipts[Count.event_type] == STORED_RECEIPT != receipts[Counted.event_type]

    @pytest.mark.slow
    def test_a_scheduled_event_starts_a_saga_that_times_out(self, tmp_path) -> None:
        service, seen = Service(self.over, tmp_path), []
        router = Router()
        router.saga(Trip)
        app = service.application(events=EVENTS, routers=[router])
        Trip.__table__.create(app.engine)
        app.subscriber("journal", event_type=Echo)(seen.append)
        with service.with_topics(app):
            with app.engine.begin() as connection:
                event, recorder = (
                    Begun(aggregate_id="a", label="now"),
                    app.outbox.recorder(connection),
                )
                recorder.schedule_event("order", "a", event, name="start", after=dt.timedelta())
            wait_for(lambda: bool(seen), _PATIENCE_SECONDS, "the saga's event")
        assert [(type(event), event.label) for event in seen] == [(Echo, "timeout+echo")]

    def test_the_class_in_the_ports_delivers_as_the_url_does(self, tmp_path) -> None:
        service = Service(self.over, tmp_path)
        over = broker(self.over)
        by_url = service.application()
        app = Application.service(
            "shop",
            by_url.engine,
            metadata=sa.MetaData(),
            events=[Counted],
            ports=punq.Container().register(IEventManager, over.manager),
            topic=service.name,
            group=f"{service.name}-group",
            settings={**over.settings, **over.one_attempt, **over.address},
        )
        handled: list[Counted] = []
        app.subscriber("counter", event_type=Counted, topic=service.name)(handled.append)

        with service.with_topics(app):
            _commit(app, Counted(aggregate_id="own", number=7))
            app.event_manager.publish(Counted(aggregate_id="received", number=8))
            wait_for(lambda: len(handled) >= 2, _PATIENCE_SECONDS, "both events")

        assert sorted(event.number for event in handled) == [7, 8]
        assert type(app.event_manager) is over.manager
        assert app.event_manager.source == "/shop"
        assert by_url.internals.compare_destination() is None

    @pytest.mark.slow
    @pytest.mark.timeout(300)
    def test_delayed_copies_and_dead_letters_from_before_the_switch_are_handled(
        self, tmp_path
    ) -> None:
        """A service that was wired by hand becomes an application."""
        service = Service(self.over, tmp_path)
        app, handled = service.application(has_delay=True), set()
        delay = dt.timedelta(seconds=10)
        app.subscriber("late", event_type=Counted, topic=service.name, delay=delay)(
            lambda event: handled.add(("late", event.number))
        )
        app.subscriber("prompt", event_type=Counted, topic=service.name)(
            lambda event: handled.add(("prompt", event.number))
        )
        service.with_topics(app)
        before = multiprocessing.get_context("spawn").Process(
            target=_leave_a_delayed_copy_and_a_dead_letter, args=(service,), daemon=True
        )
        before.start()
        before.join()
        assert before.exitcode == 0
        if (tmp_path / "too-slow").exists():
            pytest.skip("the copy was due before the first process had stopped")

        with app:
            assert app.dead_letters is not None
            assert app.dead_letters.redrive([letter.id for letter in _dead_letters(app)]) == 1
            wait_for(lambda: handled >= {("late", 1), ("prompt", 2)}, _PATIENCE_SECONDS, "both")
