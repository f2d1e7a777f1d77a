"""A subscriber costs the same however many others there are, and an idle one needs no thread."""

import contextlib
import sys
import threading
import types

import attrs
import pytest
import sqlalchemy as sa

from pragmatic_ddd import DomainEvent
from pragmatic_ddd.application.background import threads
from pragmatic_ddd.errors import SubscriptionError
from pragmatic_ddd.ports.deliveries import Registration
from pragmatic_ddd_app import Application, Job, Router, enqueue
from pragmatic_ddd_sqlalchemy.deliveries.store import SqlAlchemyDeliveryStore
from pragmatic_ddd_sqlalchemy.deliveries.transactions import DeliveryTransactions
from tests.support.durable.service import (
    HOUR,
    TABLES,
    Echo,
    Step,
    an_app,
    on_every_database,
    publish,
)
from tests.support.durable.store_steps import request_for
from tests.support.waiting import eventually


def executed_lines(work):
    """Return how many lines of the library this thread executes in ``work``."""
    lines = 0

    def trace(frame, event, _):
        nonlocal lines
        lines += event == "line"
        return trace if frame.f_globals.get("__name__", "").startswith("pragmatic_ddd") else None

    previous = sys.gettrace()
    sys.settrace(trace)
    try:
        work()
    finally:
        sys.settrace(previous)
    return lines


def job_classes(count):
    return [
        types.new_class(f"Kind{number}", (Job,), {"name": f"many.kind-{number}"})
        for number in range(count)
    ]


def handler_of(annotation):
    def handle(_):
        pass

    handle.__annotations__ = {"_": annotation}
    return handle


def test_declaring_and_starting_take_linear_time(tmp_path):
    def lines_for(count):
        jobs = job_classes(count)
        engine = sa.create_engine(f"sqlite:///{tmp_path}/{count}.db")

        def declare_and_start():
            router = Router()
            router.subscriber("audit")(handler_of(Job))
            for number, job in enumerate(jobs):
                annotation = job.__name__ if number % 2 else job
                router.subscriber(job.__name__, depends_on=["audit"])(handler_of(annotation))
            metadata = sa.MetaData()
            app = Application.service(
                "shop", engine, metadata=metadata, events=jobs, routers=[router]
            )
            metadata.create_all(engine)
            with app:
                pass

        try:
            return executed_lines(declare_and_start)
        finally:
            engine.dispose()

    lines_for(1)  # fills the caches
    few, more, most = map(lines_for, [10, 50, 90])

    # One line for each pair of subscribers would add 1,600.
    assert most - more == pytest.approx(more - few, abs=500)


@on_every_database
def test_an_idle_poll_takes_linear_time_and_has_no_limit_on_subscribers(engine):
    def lines_for(count):
        names = [f"kind-{number}" for number in range(count)]
        store = SqlAlchemyDeliveryStore(transactions, TABLES, f"group-{count}", HOUR)
        store.register([Registration(subscriber=name, event_type=name) for name in names])
        # With fair_by, PostgreSQL takes the general path too.
        requests = [attrs.evolve(request_for(name), fair_by="tenant") for name in names]

        def poll():
            assert [claim.queues for claim in store.claim(requests)] == [()] * count
            assert len(store.backlogs()) == count

        return executed_lines(poll)

    with contextlib.closing(DeliveryTransactions(engine, TABLES, HOUR)) as transactions:
        few = lines_for(100)
        assert lines_for(2100) < 25 * few


def test_enqueuing_does_not_search_all_subscribers(engine):
    def lines_for(count):
        jobs = job_classes(count)
        app = an_app(engine, events=jobs)
        for job in jobs:
            app.subscriber(job.__name__)(handler_of(job))
        with app.session() as session:
            lines = executed_lines(lambda: enqueue(session, jobs[0]()))
            session.rollback()
        return lines

    lines_for(1)  # fills the caches
    assert lines_for(50) == pytest.approx(lines_for(1), abs=25)


def test_a_subscriber_of_several_events_is_compared_with_those_of_each(engine):
    app = an_app(engine)
    app.subscriber("ship", depends_on=["bill"])(handler_of(Step))
    app.subscriber("mail")(handler_of(Echo))

    with pytest.raises(SubscriptionError, match=r"durable\.step have a dependency cycle"):
        app.subscriber("bill", depends_on=["ship"])(handler_of(Echo | Step))
    with pytest.raises(SubscriptionError, match=r"durable\.echo already has a subscriber 'mail'"):
        app.subscriber("mail")(handler_of(DomainEvent))
    app.subscriber("bill")(handler_of(DomainEvent))  # the rejected one has left nothing behind
    with pytest.raises(SubscriptionError, match=r"durable\.echo already has a subscriber 'bill'"):
        app.subscriber("bill")(handler_of(Echo))


@pytest.mark.parametrize("timeout", [None, HOUR], ids=["no timeout", "timeout"])
@pytest.mark.parametrize("is_async", [False, True], ids=["sync", "async"])
def test_an_idle_subscriber_ends_its_threads(engine, monkeypatch, is_async, timeout):
    monkeypatch.setattr(threads, "IDLE_SECONDS", 0.05)
    handled = []

    def handle(event: Step):
        handled.append(event.label)

    async def handle_async(event: Step):
        handle(event)

    def workers():
        prefixes = ("subscriber mail", "handler mail", "durable-blocking")
        return [thread for thread in started if thread.name.startswith(prefixes)]

    started = []
    start = threads.JoinableThread.start
    monkeypatch.setattr(
        threads.JoinableThread, "start", lambda thread: (started.append(thread), start(thread))
    )
    app = an_app(engine)
    app.subscriber("mail", timeout=timeout)(handle_async if is_async else handle)

    with app:
        for label in ("a1", "a2"):
            started.clear()
            publish(app, label)
            eventually(lambda label=label: label in handled and workers())
            eventually(lambda: set(workers()).isdisjoint(threading.enumerate()), workers)
