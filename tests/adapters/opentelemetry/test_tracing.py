"""One trace from the request to the subscriber, in process and over real brokers."""

import asyncio
import contextlib
import datetime as dt
import json
import logging
import secrets
import sys

import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace import Span, Tracer, TracerProvider
from opentelemetry.trace import SpanKind, StatusCode
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from pragmatic_ddd.application.event_origin import origin_of
from pragmatic_ddd.application.outbox import EventEncoding, OutboxRelay, OutboxRelayConfig
from pragmatic_ddd.application.outbox.sending.ordered import is_pipelined, publishes_runs
from pragmatic_ddd.errors import EventRejectedError, SubscriptionError
from pragmatic_ddd.ports import Receipt
from pragmatic_ddd_app import Application
from pragmatic_ddd_app.wiring.format_record import check_migrated
from pragmatic_ddd_local import InMemoryEventManager, ThreadPoolEventManager
from pragmatic_ddd_local.durable_event_manager import DurableEventManager
from pragmatic_ddd_opentelemetry import Tracing
from pragmatic_ddd_orjson import EventTypeRegistry, OrjsonEventSerializer
from tests.adapters.app.shop import Base, Order, Paid, Shipped, an_app, column
from tests.support import servers
from tests.support.brokers import catalogue
from tests.support.databases import start_in_wal_mode
from tests.support.waiting import eventually

_SERIALIZER = OrjsonEventSerializer(EventTypeRegistry(Paid, Shipped))
_SOON = dt.timedelta(milliseconds=10)
_SECRET = "hunter2"
_TRACEPARENT = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01"


class Pipelined(InMemoryEventManager):
    """Rejects the message of order 2, and loses the whole batch with that of order 3."""

    def publish_many(self, messages):
        if any(message.aggregate_id == "3" for message in messages):
            raise TimeoutError
        return [
            EventRejectedError(message.message_id, "shop", "too large")
            if message.aggregate_id == "2"
            else self.publish_stored(message)
            for message in messages
        ]


def pay(app, order_id=1, times=1):
    order = Order(id=order_id)
    for cents in range(times):
        order.pay(cents, note=_SECRET)
    with app.session() as session:
        session.add(order)
        session.commit()


@contextlib.contextmanager
def relayed_by_hand(app, manager_class, handler):
    """Relay the application's outbox to a hand-wired, traced subscriber."""
    events = Tracing().event_manager(manager_class(_SERIALIZER))
    events.register_subscriber("packing", Paid, handler)
    config = OutboxRelayConfig(backoff_base=_SOON, poll_interval=_SOON)
    relay = OutboxRelay(store=app.store, publisher=events, config=config)
    with contextlib.closing(app.store), events, relay:
        yield


def a_receiver(engine, handler, start=None, **broker):
    """Return another service that consumes the shop's topic."""
    app = Application.service("warehouse", engine, metadata=Base.metadata, events=[Paid], **broker)
    app.subscriber("packing", event_type=Paid, topic=broker["topic"], start=start)(handler)
    return app


def stored_headers(engine):
    rows = column(engine, "SELECT headers FROM outbox_message ORDER BY id")
    return [json.loads(headers or "{}") for headers in rows]


def a_message(order_id=1, headers=dict):
    encoding = EventEncoding(serializer=_SERIALIZER, headers=headers)
    return encoding.encode(Paid(aggregate_id=order_id, cents=1), aggregate_type="app.order")


def ids(context):
    return context.trace_id, context.span_id


def parents(spans):
    return sorted(ids(span.parent) for span in spans)


@pytest.mark.parametrize(
    "broker",
    [pytest.param(name, marks=pytest.mark.service(name)) for name in ("redis", "kafka")],
    indirect=True,
)
def test_each_request_is_one_trace_over_a_broker_on_both_paths(
    engine, other_engine, traces, broker
):
    app, received, requests = an_app(engine, **broker), [], []
    receiver = a_receiver(
        other_engine, lambda event: received.append(origin_of(event)), start="earliest", **broker
    )

    def request(order_id):
        with traces.request() as span:
            pay(app, order_id)
        requests.append(ids(span.get_span_context()))

    request(1)
    request(2)
    relay = app._lifecycle.relay_application()
    _, manager, *_ = relay.lifecycles
    check_migrated(app._lifecycle.wiring, broker["group"])  # as the skipped start would
    with manager:
        assert is_pipelined(relay.relay.publisher)
        relay.relay.run_once()
    app.start(roles=["write"])  # no relay, so the eager publisher sends
    try:
        request(3)
        with receiver:
            sends, processes = traces.wait_for("send", 3), traces.wait_for("process", 3)
    finally:
        app.shutdown()

    assert parents(sends) == parents(processes) == sorted(requests)
    assert sends[1].start_time < sends[0].end_time  # one pipelined batch
    received.sort(key=lambda message: message.aggregate_id)
    assert [dict(message.headers) for message in received] == stored_headers(engine)
    for span in [*sends, *processes]:
        assert span.name.partition(" ")[2] == broker["topic"]
        assert span.attributes["messaging.system"] == broker["broker"].partition(":")[0]
        assert span.status.is_ok
    assert processes[0].attributes["messaging.consumer.group.name"] == broker["group"]


@pytest.mark.parametrize(
    "name",
    [
        pytest.param("rabbitmq", marks=pytest.mark.service("rabbitmq")),
        pytest.param("rocketmq", marks=[pytest.mark.service("rocketmq"), pytest.mark.slow]),
    ],
)
def test_the_trace_crosses_the_other_brokers(engine, other_engine, traces, name):
    topic, url = f"traces-{secrets.token_hex(6)}", servers.rabbitmq_url()
    if name == "rocketmq":
        url = f"rocketmq://{servers.rocketmq_name_server()}"
    catalogue.broker(name).create_topic(topic)
    broker = {"broker": url, "topic": topic, "group": f"group-{topic}"}
    app = an_app(engine, **broker)
    receiver = a_receiver(other_engine, lambda _: None, **broker)

    with receiver, app, traces.request() as request:
        pay(app)
        (send,), (process,) = traces.wait_for("send"), traces.wait_for("process")

    assert parents([send]) == parents([process]) == [ids(request.get_span_context())]
    assert send.attributes["messaging.system"] == process.attributes["messaging.system"] == name


@pytest.mark.parametrize("path", ["eager", "relay"])
def test_spans_in_process_follow_the_conventions(engine, traces, path):
    app, events = an_app(engine, headers=lambda: {"correlation-id": "checkout-7"}), []
    app.subscriber("packing", event_type=Paid)(events.append)

    if path == "eager":
        app.start()
    with traces.request() as request:
        pay(app)
    with app:
        (send,), (process,) = traces.wait_for("send"), traces.wait_for("process")
    app.shutdown()

    for span, operation, kind, extra in [
        (send, "send", SpanKind.CLIENT, {}),
        (
            process,
            "process",
            SpanKind.CONSUMER,
            {"messaging.destination.subscription.name": "packing"},
        ),
    ]:
        assert (span.name, span.kind) == (f"{operation} app.order.paid", kind)
        assert ids(span.parent) == ids(span.links[0].context) == ids(request.get_span_context())
        assert dict(span.attributes) == extra | {
            "messaging.system": "pragmatic_ddd",
            "messaging.operation.name": operation,
            "messaging.operation.type": operation,
            "messaging.destination.name": "app.order.paid",
            "messaging.message.id": events[0].event_id,
            "messaging.message.conversation_id": "checkout-7",
            "cloudevents.event_type": "app.order.paid",
            "cloudevents.event_subject": "1",
        }


def test_async_handlers_and_their_events_continue_the_trace(engine, traces):
    app = an_app(create_async_engine(engine.url.set(drivername="sqlite+aiosqlite")))
    current = []

    @app.subscriber("shipping")
    async def ship(event: Paid, session: AsyncSession):
        (await session.get(Order, int(event.aggregate_id))).ship()
        current.append(ids(trace.get_current_span().get_span_context()))

    @app.subscriber("mailing")
    async def mail(_: Shipped):
        await asyncio.sleep(0)
        current.append(ids(trace.get_current_span().get_span_context()))

    async def serve():
        async with app.lifespan():
            with traces.request() as request:
                async with app.session() as session:
                    session.add(Order(id=1).pay(1))
                    await session.commit()
            await asyncio.to_thread(traces.wait_for, "process", 2)
        return ids(request.get_span_context())

    request = asyncio.run(serve())

    shipping, mailing = sorted(traces.spans("process"), key=lambda span: span.start_time)
    assert current == [ids(shipping.context), ids(mailing.context)]
    assert [ids(shipping.parent), ids(mailing.parent)] == [request, ids(shipping.context)]
    assert parents(traces.spans("send")) == sorted([request, ids(shipping.context)])


def test_dependent_subscribers_and_follow_up_events_continue_the_trace(engine, traces):
    app = an_app(engine)
    app.subscriber("first", event_type=Paid)(lambda _: None)
    app.subscriber("mailing", event_type=Shipped)(lambda _: None)

    @app.subscriber("shipping", depends_on=["first"])
    def ship(_: Paid, session: Session):
        session.get(Order, 1).ship()

    with app:
        with traces.request() as request:
            pay(app)
        spans = traces.wait_for("process", 3)

    assert {span.context.trace_id for span in spans} == {request.get_span_context().trace_id}


def test_a_failure_is_named_by_its_class_only_and_the_retry_stays_in_the_trace(engine, traces):
    errors = [ValueError(_SECRET)]

    def pack(_: Paid):
        if errors:
            raise errors.pop()

    app = an_app(engine, roles=[])
    with traces.request() as request:
        pay(app)
    with relayed_by_hand(app, InMemoryEventManager, pack):
        sends, processes = traces.wait_for("send", 2), traces.wait_for("process", 2)

    assert [span.attributes.get("error.type") for span in processes] == ["ValueError", None]
    assert sends[0].attributes["error.type"].startswith("pragmatic_ddd.errors.")
    assert [span.status.status_code for span in sends] == [StatusCode.ERROR, StatusCode.UNSET]
    assert set(parents(sends + processes)) == {ids(request.get_span_context())}
    assert not any(_SECRET in span.to_json() for span in sends + processes)


def test_a_provider_may_be_set_after_the_start(engine, local_traces, monkeypatch):
    app = an_app(engine)
    with app:
        with local_traces.request():
            pay(app, 1)
        assert app.wait_until_idle()
        monkeypatch.setattr(trace, "_TRACER_PROVIDER", local_traces.provider)
        with local_traces.request():
            pay(app, 2)

    assert [list(headers) for headers in stored_headers(engine)] == [[], ["traceparent"]]
    assert len(local_traces.spans("send")) == 1


@pytest.mark.parametrize("reason", ["turned off", "not installed"])
def test_an_application_runs_without_tracing(engine, traces, monkeypatch, reason):
    with monkeypatch.context() as patch:
        if reason == "not installed":
            patch.setitem(sys.modules, "opentelemetry", None)
        app, events = an_app(engine, tracing=reason != "turned off"), []
    app.subscriber("packing", event_type=Paid)(events.append)

    with app, traces.request():
        pay(app)
        assert app.wait_until_idle()

    assert len(events) == 1
    assert stored_headers(engine) == [{}]
    assert traces.spans("send") == traces.spans("process") == []


@pytest.mark.parametrize(
    "step", [(TracerProvider, "get_tracer"), (Tracer, "start_span"), (Span, "end")]
)
@pytest.mark.parametrize("manager", [ThreadPoolEventManager, Pipelined])
@pytest.mark.usefixtures("traces")
def test_failing_tracing_neither_fails_nor_reorders_a_send(
    engine, caplog, monkeypatch, step, manager
):
    def fail(*_, **__):
        raise RuntimeError("tracing is broken")

    start_in_wal_mode(engine)
    app = an_app(engine, roles=[], tracing=False)
    cents = []
    monkeypatch.setattr(*step, fail)

    with relayed_by_hand(app, manager, lambda event: cents.append(event.cents)):
        pay(app, times=5)
        eventually(lambda: column(engine, "SELECT status FROM outbox_message") == ["SENT"] * 5)

    assert cents == [0, 1, 2, 3, 4]
    warnings = [record for record in caplog.records if record.levelno >= logging.WARNING]
    assert [warning.message.partition(";")[0] for warning in warnings] == ["tracing failed"]


@pytest.mark.parametrize("traceparent", ["", "00-1", "ü" * 600, f"00-{'0' * 32}-{'0' * 16}-01"])
def test_a_malformed_traceparent_starts_a_new_trace(traces, traceparent):
    events, received = Tracing().event_manager(InMemoryEventManager(_SERIALIZER)), []
    events.register_subscriber("packing", Paid, received.append)

    with events:
        events.publish_stored(a_message(headers=lambda: {"traceparent": traceparent}))

    (send,), (process,) = traces.spans("send"), traces.spans("process")
    assert (send.parent, send.links, process.links) == (None, (), ())
    assert origin_of(received[0]).headers == {"traceparent": traceparent}


def test_each_message_of_a_batch_has_its_own_result(local_traces):
    with Tracing(local_traces.provider).event_manager(Pipelined(_SERIALIZER)) as events:
        results = events.publish_many([a_message(1), a_message(2)])
        with pytest.raises(TimeoutError):
            events.publish_many([a_message(1), a_message(3)])

    assert [type(result) for result in results] == [Receipt, EventRejectedError]
    errors = [span.attributes.get("error.type") for span in local_traces.spans("send")]
    assert errors == [None, "pragmatic_ddd.errors.EventRejectedError", *["TimeoutError"] * 2]


@pytest.mark.parametrize("base", [InMemoryEventManager, Pipelined])
def test_each_tried_message_of_a_run_has_a_span(local_traces, base):
    class Runs(base):
        publishes_runs = True

        def publish_runs(self, runs):
            if len(runs) == 1:
                raise TimeoutError
            return [[Receipt("1"), EventRejectedError("2", "shop", "too large")], [Receipt("3")]]

    class Audited(Runs):
        def publish_stored(self, message):
            raise NotImplementedError

    tracing = Tracing(local_traces.provider)
    events, run = tracing.event_manager(Runs(_SERIALIZER)), [a_message(1)] * 3

    results = events.publish_runs([run, [a_message(2)] * 2])
    assert [len(run_results) for run_results in results] == [2, 1]
    with pytest.raises(TimeoutError):
        events.publish_runs([run])

    errors = [span.attributes.get("error.type") for span in local_traces.spans("send")]
    assert errors == [None, "pragmatic_ddd.errors.EventRejectedError", None, "TimeoutError"]
    assert publishes_runs(events)
    assert not publishes_runs(tracing.event_manager(Audited(_SERIALIZER)))
    assert not publishes_runs(tracing.event_manager(base(_SERIALIZER)))


@pytest.mark.parametrize(("entries", "is_kept"), [(1, True), (32, False)])
def test_tracestate_is_stored_unless_it_would_fail_the_commit(traces, entries, is_kept):
    state = trace.TraceState([(f"vendor{number}", "x" * 200) for number in range(entries)])
    caller = trace.SpanContext(1, 2, is_remote=True, trace_state=state)

    with trace.use_span(trace.NonRecordingSpan(caller)):
        headers = a_message(headers=Tracing().headers(lambda: {"tenant": "acme"})).headers

    assert headers["tenant"] == "acme"
    assert headers["traceparent"] == f"00-{1:032}-{2:016}-00"
    assert ("tracestate" in headers) is is_kept
    assert traces.spans("send") == []


def test_the_traceparent_of_the_application_takes_precedence(traces):
    with traces.request():
        headers = Tracing().headers(lambda: {"traceparent": _TRACEPARENT})()

    assert headers == {"traceparent": _TRACEPARENT}


def test_the_proxy_has_the_capabilities_of_its_event_manager():
    tracing, manager = Tracing(), ThreadPoolEventManager(_SERIALIZER)
    events = tracing.event_manager(manager)

    assert not is_pipelined(events)
    assert is_pipelined(tracing.event_manager(Pipelined(_SERIALIZER)))
    assert isinstance(events, ThreadPoolEventManager)
    assert (events.config, events.wait_until_idle) == (manager.config, manager.wait_until_idle)
    assert Tracing().event_manager(events) is events


def test_the_application_exposes_the_event_manager_itself(engine, traces):
    app = an_app(engine)
    events = []
    app.subscriber("packing", event_type=Paid)(events.append)

    with app:
        assert type(app.event_manager) is DurableEventManager  # a proxy passes isinstance()
        app.event_manager.publish(Paid(aggregate_id=1, cents=1))
        eventually(lambda: events)

    assert traces.wait_for("process")[0].attributes["messaging.message.id"] == events[0].event_id


def test_the_outbox_tester_works_with_a_provider(engine, traces, outbox_tester):
    app, events = an_app(engine), []
    app.subscriber("packing", event_type=Paid)(events.append)
    outbox = outbox_tester(app)

    with traces.request():
        pay(app)

    assert outbox.deliver() == events
    assert "traceparent" in origin_of(events[0]).headers


def test_invalid_arguments_are_rejected(engine):
    async def coroutine(_=None): ...

    events = Tracing().event_manager(InMemoryEventManager(_SERIALIZER))
    for message, call in [
        ("provider = 'otlp': expected a TracerProvider", lambda: Tracing("otlp")),
        ("manager = None: expected an IEventManager", lambda: Tracing().event_manager(None)),
        ("headers = <dict object>: expected a function", lambda: an_app(engine, headers={})),
        ("headers must be a synchronous function", lambda: an_app(engine, headers=coroutine)),
        ("tracing = 'no': expected a bool", lambda: an_app(engine, tracing="no")),
    ]:
        with pytest.raises(TypeError, match=message):
            call()
    for handler in (None, coroutine):
        with pytest.raises(SubscriptionError, match="handler must be"):
            events.register_subscriber("packing", Paid, handler)
