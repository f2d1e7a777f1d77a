"""The application sends through the event manager that it is given."""

import datetime as dt

import pytest

from pragmatic_ddd.errors import EventPublishError, InfrastructureError, SubscriptionError
from pragmatic_ddd_local import InMemoryEventManager, ThreadPoolEventManager
from pragmatic_ddd_orjson import EventTypeRegistry, OrjsonEventSerializer
from tests.adapters.app.runtime.own_work.service import (
    Webhook,
    delivery_count,
    enqueue_mail,
    service,
    statuses,
)
from tests.support.custom_broker import CustomBroker, topics_with
from tests.support.durable.service import PATIENCE, Echo, Step, an_app, publish
from tests.support.waiting import eventually

in_process = pytest.mark.parametrize("kind", [InMemoryEventManager, ThreadPoolEventManager])


def a_serializer():
    return OrjsonEventSerializer(EventTypeRegistry(Step))


def with_own_subscriber(kind, seen):
    manager = kind(a_serializer())
    manager.register_subscriber("audit", Step, lambda event: seen.append(event.label))
    return manager


def run(app, labels):
    with app:
        publish(app, labels)
        assert app.wait_until_idle(PATIENCE)


@in_process
def test_a_class_gives_each_start_an_instance(new_engine, kind, caplog):
    handled = []
    app = service(new_engine(), handled, event_manager=kind)

    run(app, "a1 a2")
    first = app.event_manager
    run(app, "a3")

    assert handled == ["a1", "a2", "a3"]
    assert type(first) is type(app.event_manager) is kind
    assert first is not app.event_manager
    assert caplog.records == []


@in_process
def test_an_instance_calls_its_own_subscribers_also_after_a_restart(new_engine, kind, caplog):
    handled = []
    seen = []
    manager = with_own_subscriber(kind, seen)
    app = service(new_engine(), handled, event_manager=manager, topic="unused")

    run(app, "a1 a2")
    run(app, "a3")

    assert app.event_manager is manager
    assert seen == handled == ["a1", "a2", "a3"]
    assert caplog.records == []


def test_a_subclass_gets_each_event_but_no_job(new_engine):
    handled = []
    names = []

    class Auditing(InMemoryEventManager):
        def publish_stored(self, message):
            names.append(message.event_type)
            return super().publish_stored(message)

    app = service(new_engine(), handled, event_manager=Auditing)
    with app:
        enqueue_mail(app, "mail")
        run(app, "a1")

    assert names == [Step.event_type]
    assert sorted(handled) == ["a1", "mail"]


def test_a_wrapper_of_an_in_memory_manager_works_also_after_a_restart(new_engine):
    handled = []
    inner = InMemoryEventManager(a_serializer())

    class Wrapper:
        def __getattr__(self, name):
            return getattr(inner, name)

    app = service(new_engine(), handled, event_manager=Wrapper())
    run(app, "a1")
    run(app, "a2")

    assert handled == [event.label for event in inner.published] == ["a1", "a2"]


def test_a_manager_that_only_sends_works_also_after_a_restart(new_engine, caplog):
    handled = []
    webhook = Webhook()
    app = service(new_engine(), handled, event_manager=webhook)

    run(app, "a1 a2")
    run(app, "a3")

    assert handled == ["a1", "a2", "a3"]
    assert len(webhook.sent) == 3
    assert caplog.records == []


def test_a_brokers_instance_cannot_restart_and_the_event_is_kept(new_engine, database):
    app = service(new_engine(), [], event_manager=CustomBroker(a_serializer(), topics_with("shop")))
    run(app, "a1")
    publish(app, "a2")

    with pytest.raises(InfrastructureError, match="has been shut down; create a new one"):
        app.start()

    assert statuses(database) == ["SENT", "PENDING"]


def test_an_event_waits_for_the_managers_own_subscriber(new_engine, database):
    handled = []
    manager = InMemoryEventManager(a_serializer())
    manager.register_subscriber("audit", Step, lambda event: 1 / (event.label != "a1"))
    app = service(new_engine(), handled, {"outbox.max-attempts": 1}, event_manager=manager)

    with app:
        publish(app, "a1 a2 b1")
        eventually(lambda: handled and statuses(database) == ["FAILED", "PENDING", "SENT"])
        with pytest.raises(EventPublishError):
            manager.publish(Step(aggregate_id="a", label="a1"))

    assert handled == ["b1"]


@in_process
def test_a_direct_publish_reaches_the_subscribers_that_it_names(new_engine, kind):
    handled = []
    seen = []
    app = service(new_engine(), handled, event_manager=with_own_subscriber(kind, seen))

    with app:
        for name in (None, "audit", "desk"):
            app.event_manager.publish(Step(aggregate_id="a", label=str(name)), subscriber=name)
        with pytest.raises(SubscriptionError):
            app.event_manager.publish(Step(aggregate_id="a", label="lost"), subscriber="typo")
        assert app.wait_until_idle(PATIENCE)

    assert handled == ["None", "desk"]
    assert sorted(seen) == ["None", "audit"]


def test_the_in_memory_manager_keeps_only_the_latest_events(new_engine):
    app = an_app(new_engine(), event_manager=InMemoryEventManager)
    labels = [f"a{number}" for number in range(120)]

    run(app, " ".join(labels))

    assert [event.label for event in app.event_manager.published] == labels[-100:]


@in_process
def test_a_worker_stores_an_event_whose_class_only_another_worker_knows(new_engine, kind):
    echoed = []
    newer = an_app(new_engine(), event_manager=kind)
    newer.subscriber("echo", event_type=Echo)(lambda event: echoed.append(event.label))
    with newer:
        pass
    publish(newer, "a1", Echo)

    with service(new_engine(), [], event_manager=kind) as older:
        eventually(lambda: statuses(older.engine) == ["SENT"])
    with newer:
        assert newer.wait_until_idle(dt.timedelta(seconds=20))

    assert echoed == ["a1"]


@in_process
def test_an_event_that_cannot_be_decoded_fails_only_for_its_subscriber(new_engine, database, kind):
    class WithoutKey(OrjsonEventSerializer):
        def deserialize(self, *_, **__):
            raise KeyError("the key of this customer")

    app = an_app(
        new_engine(),
        {"outbox.max-attempts": 1},
        event_manager=kind,
        serializer=WithoutKey(EventTypeRegistry(Step, Echo)),
    )
    app.subscriber("desk", event_type=Step)(lambda _: None)

    with app:
        publish(app, "a1")
        eventually(lambda: statuses(database) in (["SENT"], ["FAILED"]))

    assert (statuses(database), delivery_count(database)) == (["SENT"], 1)
