"""Database instrumentation records no traces for the library's background statements."""

import asyncio
import contextlib

import pytest
import sqlalchemy as sa
from opentelemetry import context
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from tests.adapters.app.shop import Paid, Parcel, an_app, column, database
from tests.support.waiting import eventually

_BUSY = {"outbox.poll-interval": "10ms"}


def handle(event: Paid, session: Session) -> None:
    session.add(Parcel(id=event.aggregate_id))


async def handle_async(event: Paid, session: AsyncSession) -> None:
    session.add(Parcel(id=event.aggregate_id))


def instrument(engine, traces):
    """Start a span for each statement; return the statements and whether each was suppressed."""
    tracer, statements = traces.provider.get_tracer("database"), []

    @sa.event.listens_for(engine, "before_cursor_execute")
    def trace(_connection, _cursor, statement, *_):
        statements.append((statement, context.get_value("suppress_instrumentation")))
        tracer.start_span("statement").end()

    return statements


@pytest.mark.parametrize(
    "driver",
    [
        "sqlite",
        *(
            pytest.param(f"postgresql+{name}", marks=pytest.mark.service("postgresql"))
            for name in ("psycopg", "asyncpg")
        ),
    ],
)
def test_an_idle_application_records_no_spans(driver, traces, tmp_path):
    async def idle(url):
        is_async, has_notify = url.get_dialect().is_async, driver != "sqlite"
        engine = create_async_engine(url) if is_async else sa.create_engine(url)
        metadata, settings = sa.MetaData(), _BUSY | {"outbox.notify": has_notify}
        app = an_app(engine, metadata=metadata, settings=settings)
        metadata.create_all(observer)
        app.subscriber("packing")(handle_async if is_async else handle)
        statements = instrument(engine.sync_engine if is_async else engine, traces)
        expected = [
            "AS expired",
            *(["LISTEN", "pg_notify"] if has_notify else []),
            "ORDER BY due_at",
            "GROUP BY durable_delivery",
            "status_at <=",
        ]
        async with app.lifespan():
            await asyncio.to_thread(
                eventually,
                lambda: all(any(word in text for text, _ in statements) for word in expected),
            )
        return statements

    with database(driver, tmp_path) as observer:
        statements = asyncio.run(idle(observer.url.set(drivername=driver)))

    assert traces.spans("statement") == []
    assert all(is_suppressed for _, is_suppressed in statements)


def test_the_applications_own_statements_are_still_traced(engine, traces):
    app = an_app(engine, roles=[])
    instrument(engine, traces)

    with contextlib.closing(app.store), traces.request() as request:
        app.store.backlog()
    in_request = traces.spans("statement")
    column(engine, "SELECT 1")

    assert {span.parent.span_id for span in in_request} == {request.get_span_context().span_id}
    assert len(traces.spans("statement")) > len(in_request)
