"""``app.messenger``, which broadcasts on the application's broker."""

import asyncio
import contextlib
import queue
import secrets

import punq
import pytest
import redis
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine

from pragmatic_ddd.application.broadcast import BroadcastSubscriber, IntegrationEvent, envelope_of
from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd.ports import IBroadcastMessenger
from pragmatic_ddd.ports.message_headers import CAUSATION_ID, CORRELATION_ID
from pragmatic_ddd_local import InMemoryBroadcastMessenger
from tests.adapters.app.shop import Order, Paid, an_app, database
from tests.support import servers


class PublicPaid(IntegrationEvent, name="app.public-paid"):
    cents: int


def broadcaster(messenger, topic="public"):
    return BroadcastSubscriber(
        messenger=messenger,
        topic=topic,
        message_type="app.public-paid",
        aggregate_type="app.order",
        payload=lambda event: {"cents": event.cents},
    )


@pytest.fixture
def engine(tmp_path):
    with database("sqlite", tmp_path) as engine:
        yield engine


@pytest.fixture
def topic():
    name = f"messenger-{secrets.token_hex(6)}"
    yield name
    with redis.Redis.from_url(servers.redis_url()) as client:
        for key in client.scan_iter(f"*{name}*"):
            client.delete(key)


@pytest.mark.service("redis")
def test_a_broadcast_reaches_another_service_with_the_inherited_headers(engine, topic):
    url, received = servers.redis_url(), queue.Queue()
    other = an_app(
        sa.create_engine(engine.url, poolclass=sa.NullPool),
        events=[PublicPaid],
        broker=url,
        topic=f"{topic}-public",
        group="other",
        roles="consume",
    )
    other.subscriber("receive", event_type=PublicPaid, topic=f"{topic}-public")(received.put)
    headers = {CORRELATION_ID: "c1", "tenant": "t1", "private": "x"}
    app = an_app(
        engine, broker=url, topic=topic, group="shop", headers=lambda: headers, propagate=["tenant"]
    )
    app.subscriber("broadcast", event_type=Paid)(broadcaster(app.messenger, f"{topic}-public"))

    with other, app:
        with app.session() as session, session.begin():
            session.add(Order(id=1).pay(5))
        event = received.get(timeout=30)

    assert event.cents == 5
    expected = {CORRELATION_ID: "c1", CAUSATION_ID: event.event_id, "tenant": "t1"}
    assert envelope_of(event).headers == expected


def test_a_broadcast_that_cannot_be_sent_names_the_fix(engine):
    app, event = an_app(engine), Paid(aggregate_id=1, cents=5)
    broadcast = broadcaster(app.messenger)

    async def on_the_loop():
        broadcast(event)

    with pytest.raises(RuntimeError, match="not running"):
        broadcast(event)
    with app:
        with pytest.raises(ConfigurationError, match="pass broker="):
            broadcast(event)
        with pytest.raises(RuntimeError, match="to_thread"):
            asyncio.run(on_the_loop())


@pytest.mark.parametrize("driver", ["sqlite", "sqlite+aiosqlite"])
def test_the_tester_records_the_broadcasts_of_an_injected_messenger(engine, outbox_tester, driver):
    container, url = punq.Container(), engine.url.set(drivername=driver)
    own = engine if driver == "sqlite" else create_async_engine(url)
    app = an_app(own, container=container, propagate=["tenant"])
    container.register(IBroadcastMessenger, instance=app.messenger)
    envelope = broadcaster(app.messenger).envelope(Paid(aggregate_id=1, cents=5))

    @app.subscriber("broadcast")
    def broadcast(event: Paid, messenger: IBroadcastMessenger):
        messenger.send("public", envelope)

    outbox = outbox_tester(app)
    outbox.deliver(Paid(aggregate_id=1, cents=5), headers={"tenant": "t1"})

    [sent] = outbox.broadcasts
    assert (sent.topic, sent.envelope.headers["tenant"]) == ("public", "t1")
    outbox.close()
    with pytest.raises(RuntimeError, match="not running"):
        app.messenger.send("public", envelope)


@pytest.mark.parametrize("is_async", [False, True])
def test_the_tester_rejects_only_a_broadcast_that_would_block_the_loop(
    engine, outbox_tester, is_async
):
    app, event = an_app(engine), Paid(aggregate_id=1, cents=5)
    broadcast = broadcaster(app.messenger)

    async def on_the_loop(event: Paid):
        broadcast(event)

    app.subscriber("plain", event_type=Paid)(broadcast)
    if is_async:
        app.subscriber("async")(on_the_loop)
    outbox = outbox_tester(app)

    with pytest.raises(RuntimeError, match="to_thread") if is_async else contextlib.nullcontext():
        asyncio.run(outbox.deliver_async(event))
    assert len(outbox.broadcasts) == 1


def test_a_custom_messenger_gets_the_inherited_headers(engine, outbox_tester):
    app, messenger = an_app(engine), InMemoryBroadcastMessenger()
    app.subscriber("broadcast", event_type=Paid)(broadcaster(messenger))
    outbox_tester(app).deliver(Paid(aggregate_id=1, cents=5), headers={CORRELATION_ID: "c1"})
    assert messenger.sent[0].envelope.headers[CORRELATION_ID] == "c1"


@pytest.mark.parametrize("tracing", [True, False])
def test_a_broadcast_continues_the_trace(engine, outbox_tester, monkeypatch, tracing):
    provider = pytest.importorskip("opentelemetry.sdk.trace").TracerProvider(shutdown_on_exit=False)
    monkeypatch.setattr("opentelemetry.trace.get_tracer_provider", lambda: provider)
    app = an_app(engine, tracing=tracing)
    outbox = outbox_tester(app)
    with provider.get_tracer("test").start_as_current_span("request") as span:
        broadcaster(app.messenger)(Paid(aggregate_id=1, cents=5))
    parent = outbox.broadcasts[0].envelope.headers.get("traceparent", "")
    assert (f"{span.get_span_context().trace_id:032x}" in parent) is tracing
