"""The error names PostgreSQL's limit on idle transactions, although asyncpg does not report it."""

import asyncio

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from pragmatic_ddd_app import Retry
from tests.support.durable.service import Note, Step, an_app, on_postgresql, record, rows
from tests.support.waiting import eventually

LIMIT = "idle_in_transaction_session_timeout"


@on_postgresql
@pytest.mark.parametrize(
    ("next_use", "outages"), [("commit", 2), ("flush", 2), ("query", 2), ("query", 0)]
)
def test_a_slow_call_that_outlasts_the_limit_stores_its_name(
    database, monkeypatch, next_use, outages
):
    # The first failures count as outages, and the later ones keep SQLAlchemy's own error.
    monkeypatch.setattr(
        "pragmatic_ddd_sqlalchemy.handler_transaction.outages._MAX_OUTAGES_PER_EVENT", outages
    )
    url = database.url.set(drivername="postgresql+asyncpg")
    app = an_app(create_async_engine(url, poolclass=sa.NullPool))

    @app.subscriber("ship", retry=Retry(attempts=1))
    async def ship(event: Step, session: AsyncSession):
        driver = (await (await session.connection()).get_raw_connection()).driver_connection
        await session.execute(sa.text(f"SET LOCAL {LIMIT} = 20"))
        await asyncio.to_thread(eventually, driver.is_closed)
        if next_use == "flush":
            session.add(Note(label=event.label))
        if next_use == "query":
            await session.execute(sa.text("SELECT 1"))

    def errors():
        return rows(database, "SELECT last_error FROM durable_delivery WHERE failures > 0")

    async def deliver():
        async with app:
            async with app.session() as session, session.begin():
                record(app, session, "a1")
            await asyncio.to_thread(eventually, errors)

    asyncio.run(deliver())

    assert LIMIT in errors()[0][0]
