"""The process spans of subscribers."""

import asyncio
import contextlib
import datetime as dt

import pytest
from opentelemetry import trace
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from pragmatic_ddd import Job
from pragmatic_ddd.application.outbox.relay.loop import RelayPace
from pragmatic_ddd_app import Retry, RetryLater, enqueue
from pragmatic_ddd_sqlalchemy import SqlAlchemyOutboxStore
from tests.adapters.app.shop import Order, Paid, Shipped, an_app, column, database
from tests.adapters.opentelemetry.test_tracing import ids, parents, pay
from tests.adapters.pytest_plugin import library

_SOON = dt.timedelta(milliseconds=1)


class Mail(Job, name="traces.mail"):
    pass


def app_on(engine, *, is_async=False, **options):
    async_url = engine.url.set(drivername="sqlite+aiosqlite")
    return an_app(create_async_engine(async_url) if is_async else engine, **options)


def of(subscriber, spans):
    key = "messaging.destination.subscription.name"
    return [span for span in spans if span.attributes[key] == subscriber]


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize(
    ("broker", "middleware"),
    [
        (None, []),
        (None, [contextlib.nullcontext]),
        pytest.param("redis", [], marks=pytest.mark.service("redis")),
        pytest.param("kafka", [], marks=[pytest.mark.service("kafka"), pytest.mark.slow]),
    ],
    indirect=["broker"],
)
def test_each_attempt_and_its_events_continue_the_trace(
    engine, traces, broker, middleware, *, is_async, caplog
):
    with traces.request() as request:
        pay(an_app(engine, roles=[]))
    app = app_on(engine, is_async=is_async, middleware=middleware, **broker)
    errors, current = [KeyError(), RetryLater(_SOON)], []

    def ship(_: Paid, session: Session):
        current.append(ids(trace.get_current_span().get_span_context()))
        session.add(Order(id=2).ship())
        if errors:
            raise errors.pop(0)

    async def ship_async(event: Paid, session: AsyncSession):
        await asyncio.sleep(0)
        ship(event, session)

    async def run():
        async with app.lifespan():
            return await asyncio.to_thread(traces.wait_for, "process", 4)

    app.subscriber("ship", retry=Retry(first_delay=_SOON))(ship_async if is_async else ship)
    app.subscriber("mail", event_type=Shipped)(lambda _: None)

    spans = asyncio.run(run())

    attempts = of("ship", spans)
    assert parents(attempts) == [ids(request.get_span_context())] * 3
    assert [ids(attempt.context) for attempt in attempts] == current
    error_types = [attempt.attributes.get("error.type") for attempt in attempts]
    assert error_types == ["KeyError", None, None]
    assert parents(of("mail", spans)) == current[-1:]
    assert attempts[0].name == f"process {broker.get('topic', Paid.event_type)}"
    assert attempts[0].attributes.get("messaging.consumer.group.name") == broker.get("group")
    everything = traces.exporter.get_finished_spans()
    assert len({span.context.trace_id for span in everything}) == 1
    assert len(traces.spans("send")) == 2
    assert not [record for record in caplog.records if "opentelemetry" in record.name]


@pytest.mark.service("redis")
@pytest.mark.parametrize("broker", ["redis"], indirect=True)
def test_a_local_job_continues_the_trace_without_the_broker(engine, traces, broker):
    app = app_on(engine, events=[Mail], **broker)
    app.subscriber("mail", event_type=Mail)(lambda _: None)

    with app:
        with traces.request() as request, app.session() as session, session.begin():
            enqueue(session, Mail())
        (span,) = traces.wait_for("process")

    assert parents([span]) == [ids(request.get_span_context())]
    assert span.name == "process traces.mail"
    assert span.attributes["messaging.system"] == "pragmatic_ddd"
    assert traces.spans("send") == []


@pytest.mark.parametrize("orders", [1, 2])
def test_a_batch_links_to_each_request_and_continues_a_single_one(engine, traces, orders):
    app, requests = app_on(engine), []
    app.subscriber("search", event_type=Paid, batch_size=10)(lambda _: None)
    for order_id in range(orders):
        with traces.request() as request:
            pay(app, order_id, times=2)
        requests.append(ids(request.get_span_context()))

    with app:
        (span,) = traces.wait_for("process")

    assert [ids(link.context) for link in span.links] == requests
    assert (span.parent and ids(span.parent)) == (requests[0] if orders == 1 else None)
    assert span.attributes["messaging.batch.message_count"] == 2 * orders
    assert span.attributes["cloudevents.event_type"] == Paid.event_type
    assert "messaging.message.id" not in span.attributes


def test_a_timer_continues_the_trace_that_scheduled_it(engine, traces, monkeypatch):
    monkeypatch.setattr(library, "GRACE", _SOON)
    app = library.an_app(engine)
    app.saga(library.Recall)
    app.subscriber("mail", event_type=library.Fined)(lambda _: None)
    library.Base.metadata.create_all(engine)
    with traces.request() as request:
        library.lend(app, after=_SOON)

    with app:
        spans = sorted(traces.wait_for("process", 3), key=lambda span: span.start_time)

    events = library.Due, library.Overdue, library.Fined
    assert [span.name for span in spans] == [f"process {event.event_type}" for event in events]
    causes = [ids(span.get_span_context()) for span in (request, *spans[:2])]
    assert [ids(span.parent) for span in spans] == causes
    assert len(traces.spans("send")) == 2  # the timeout is not published


@pytest.mark.service("postgresql")
def test_an_event_that_is_marked_as_sent_with_its_deliveries_has_its_spans(
    tmp_path, traces, monkeypatch
):
    # Only the statement that stores the deliveries can mark a row, and the relay does not poll.
    monkeypatch.setattr(SqlAlchemyOutboxStore, "mark_sent", lambda *_: 0)
    monkeypatch.setattr(RelayPace, "delay_after", lambda *_: dt.timedelta(hours=1))
    with database("postgresql", tmp_path) as engine:
        app = app_on(engine)
        app.subscriber("mail", event_type=Paid)(lambda _: None)
        with app:
            assert app.wait_until_idle()  # the store has read its subscriptions
            with traces.request() as request:
                pay(app, times=2)
            processed = traces.wait_for("process", 2)
            sent = traces.wait_for("send", 2)
        statuses = column(engine, "SELECT status FROM outbox_message")

    assert statuses == ["SENT"] * 2
    assert parents(sent) == parents(processed) == [ids(request.get_span_context())] * 2


def test_tracing_can_be_turned_off(engine, traces):
    app, events = app_on(engine, tracing=False), []
    app.subscriber("mail", event_type=Paid)(events.append)

    with app:
        pay(app)
        assert app.wait_until_idle()

    assert (len(events), traces.spans("process")) == (1, [])


@pytest.mark.service("redis")
@pytest.mark.parametrize("broker", ["redis"], indirect=True)
@pytest.mark.parametrize("create_app", [an_app, app_on])
def test_a_process_span_names_the_topic_that_was_read(engine, traces, broker, create_app):
    topic = broker["topic"]
    producer = an_app(engine, **broker)
    consumer = create_app(engine, roles=["consume"], **broker | {"topic": f"{topic}-own"})
    consumer.subscriber("mail", event_type=Paid, topic=topic)(lambda _: None)

    with consumer, producer:
        pay(producer)
        (span,) = traces.wait_for("process")

    assert span.name == f"process {topic}"
    assert span.attributes["messaging.destination.name"] == topic
