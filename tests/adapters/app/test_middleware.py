"""Middleware, and the headers that the events of a handler inherit."""

import asyncio
import contextlib
import contextvars
import threading

import pytest
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from pragmatic_ddd.application.event_origin import origin_of, with_origin
from pragmatic_ddd.application.message_context import current_cause, inherited_headers
from pragmatic_ddd.errors import ConfigurationError, InboxUnavailableError
from pragmatic_ddd.ports import OutboxMessage
from pragmatic_ddd_app import MessageContext, Router, record_event
from tests.adapters.app.shop import QUICK_RETRY, Order, Paid, Shipped, an_app, column, database
from tests.adapters.app.test_injection import pay_and_deliver, pay_and_deliver_async

tenant = contextvars.ContextVar("tenant", default="none")
PAID = Paid(aggregate_id="1", cents=5)


@pytest.fixture
def engine(tmp_path):
    with database("sqlite", tmp_path) as engine:
        yield engine


@pytest.fixture
def async_engine(engine):
    return create_async_engine(engine.url.set(drivername="sqlite+aiosqlite"), poolclass=sa.NullPool)


def scoped(name, steps, *, is_async, on_exit=lambda: None):
    """Return middleware that sets the tenant, and records its entry and exit."""

    @contextlib.contextmanager
    def sync(context):
        token = tenant.set(name)
        steps.append(f"{name} enters {context.subscriber}")
        yield
        steps.append(f"{name} exits {on_exit()}")
        tenant.reset(token)

    @contextlib.asynccontextmanager
    async def asynchronous(context):
        await asyncio.sleep(0)
        with sync(context):
            yield

    return asynchronous if is_async else sync


@pytest.mark.parametrize("is_handler_async", [False, True])
@pytest.mark.parametrize("is_middleware_async", [False, True])
def test_middleware_surrounds_the_handler_and_its_commit(
    engine, async_engine, is_handler_async, is_middleware_async
):
    steps = []

    def committed():
        return len(column(engine, "SELECT id FROM durable_delivery WHERE status = 'DONE'"))

    router = Router(middleware=[scoped("router", steps, is_async=False, on_exit=committed)])
    if is_handler_async:

        @router.subscriber("ship")
        async def ship_async(event: Paid, session: AsyncSession):
            (await session.get_one(Order, 1)).ship()
            steps.append(tenant.get())
    else:

        @router.subscriber("ship")
        def ship(event: Paid, session: orm.Session):
            session.get_one(Order, 1).ship()
            steps.append(tenant.get())
            assert threading.current_thread().name != "subscribers-loop"

    app = an_app(
        async_engine if is_handler_async else engine,
        routers=[router],
        middleware=[scoped("app", steps, is_async=is_middleware_async)],
        headers=lambda: {"tenant": tenant.get()},
    )

    (pay_and_deliver_async if is_handler_async else pay_and_deliver)(app)

    expected = ["app enters ship", "router enters ship", "router", "router exits 1"]
    assert steps == [*expected, "app exits None"]
    stored = column(engine, "SELECT headers FROM outbox_message ORDER BY id")
    assert ['"router"' in headers for headers in stored] == [False, True]


def test_a_timeout_in_middleware_cancels_an_async_handler(engine, async_engine):
    app = an_app(
        async_engine,
        middleware=[lambda context: asyncio.timeout(0.2 if context.attempt == 1 else None)],
    )

    @app.subscriber("ship", retry=QUICK_RETRY)
    async def ship(event: Paid, session: AsyncSession, context: MessageContext):
        (await session.get_one(Order, 1)).ship()
        await asyncio.sleep(3600 if context.attempt == 1 else 0)

    pay_and_deliver_async(app)

    assert len(column(engine, "SELECT id FROM outbox_message")) == 2


@contextlib.contextmanager
def wrapping(context):
    try:
        yield
    except Exception as error:
        raise RuntimeError("wrapped") from error


def suppressing(context):
    return contextlib.suppress(Exception)


@pytest.mark.parametrize(
    ("middleware", "error", "expected"),
    [
        ([suppressing], LookupError(), LookupError),
        ([wrapping], LookupError(), RuntimeError),
        ([wrapping], InboxUnavailableError(), InboxUnavailableError),
        ([suppressing, lambda context: 1 / 0], LookupError(), RuntimeError),
        ([lambda context: None], LookupError(), TypeError),
    ],
)
@pytest.mark.parametrize("is_async", [False, True])
def test_middleware_cannot_hide_a_failure_or_an_outage(
    engine, outbox_tester, *, middleware, error, expected, is_async
):
    def handle(event: Paid):
        raise error

    async def handle_async(event: Paid):
        raise error

    app = an_app(engine, middleware=middleware)
    app.subscriber("it")(handle_async if is_async else handle)

    with pytest.raises(expected):
        outbox_tester(app).deliver(PAID)


def undecorated(context):
    yield


@pytest.mark.parametrize("middleware", [wrapping, [undecorated], [lambda: None], ["log"]])
def test_invalid_middleware_is_rejected(middleware):
    with pytest.raises(TypeError, match="@contextmanager"):
        Router(middleware=middleware)


@pytest.mark.parametrize(
    ("headers", "correlation_id"),
    [({"correlation-id": "r-1", "causation-id": "earlier"}, "r-1"), ({}, PAID.event_id)],
    ids=["within a chain", "first of a chain"],
)
def test_a_follow_up_event_inherits_the_ids_and_only_the_listed_headers(
    engine, outbox_tester, headers, correlation_id
):
    app = an_app(engine, propagate=["tenant", "absent"])

    @app.subscriber("ship")
    def ship(event: Paid):
        with app.session() as session, session.begin():
            session.add(Order(id=1).ship())

    outbox = outbox_tester(app)
    outbox.deliver(PAID, headers={"tenant": "acme", "secret": "x", **headers})
    with app.session() as session, session.begin():
        session.add(Order(id=2).ship())

    assert [origin_of(event).headers for event in outbox.committed()] == [
        {"tenant": "acme", "correlation-id": correlation_id, "causation-id": PAID.event_id},
        {},
    ]


@pytest.mark.parametrize(
    ("handled", "returned", "given", "stored", "warning_count"),
    [
        pytest.param("r-1", "new", None, "new", 1, id="replaced"),
        pytest.param("r-1", "r-1", None, "r-1", 0, id="repeated"),
        pytest.param("r-1", None, None, "r-1", 0, id="inherited"),
        pytest.param("r-1", "new", "own", "own", 0, id="given to one event"),
        pytest.param(None, "new", None, "new", 0, id="first of its chain"),
    ],
)
def test_a_headers_function_that_replaces_the_correlation_id_gets_one_warning(
    engine, outbox_tester, caplog, *, handled, returned, given, stored, warning_count
):
    def headers_with(correlation_id):
        return {"correlation-id": correlation_id} if correlation_id else {}

    app = an_app(engine, headers=lambda: headers_with(returned))

    @app.subscriber("ship")
    def ship(event: Paid, session: orm.Session):
        for order in Order(id=1), Order(id=2):
            session.add(order)
            shipped = Shipped(aggregate_id=order.id)
            record_event(session, order, shipped, headers=headers_with(given))

    outbox = outbox_tester(app)
    outbox.deliver(PAID, headers=headers_with(handled))

    stored_ids = [origin_of(event).headers["correlation-id"] for event in outbox.committed()]
    assert stored_ids == [stored, stored]
    assert caplog.text.count("headers function replaced the correlation id") == warning_count


def test_an_async_chain_keeps_its_correlation_id_and_counts_dependent_attempts(async_engine):
    app, seen = an_app(async_engine), []

    @app.subscriber("ship")
    async def ship(event: Paid, session: AsyncSession):
        seen.append(event.event_id)
        (await session.get_one(Order, 1)).ship()

    app.subscriber("first", event_type=Shipped)(lambda event: None)

    @app.subscriber("track", depends_on=["first"], retry=QUICK_RETRY)
    async def track(event: Shipped, context: MessageContext):
        seen.append((context.correlation_id, context.causation_id, context.attempt))
        assert context.attempt == 2

    pay_and_deliver_async(app)

    cause = seen[0]
    assert seen == [cause, (cause, cause, 1), (cause, cause, 2)]


@pytest.mark.parametrize("foreign", ["x" * 4097, "line\nbreak"])
def test_a_correlation_id_that_cannot_be_stored_is_replaced(foreign, caplog):
    message = OutboxMessage(
        message_id=PAID.event_id,
        aggregate_type="",
        aggregate_id="1",
        event_type=Paid.event_type,
        payload=b"{}",
        headers={"correlation-id": foreign},
    )
    context = contextvars.Context()
    context.run(current_cause.set, (with_origin(PAID, message), ()))

    assert context.run(inherited_headers)["correlation-id"] == PAID.event_id
    assert "its own id replaces it" in caplog.text


def test_propagate_takes_a_list_of_the_applications_own_headers(engine):
    with pytest.raises(TypeError, match="list of header names"):
        an_app(engine, propagate="tenant")
    with pytest.raises(ConfigurationError, match="remove 'previousplace'"):
        an_app(engine, propagate=["previousplace"])
