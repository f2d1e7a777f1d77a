"""The whole life of a read model, on an async driver whose session is not in UTC."""

import asyncio
import datetime as dt

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from pragmatic_ddd.errors import EventNotHandledError
from pragmatic_ddd_app import Retry
from tests.adapters.app.handlers.test_handler_timeouts import ASYNC_DRIVERS
from tests.adapters.sqlalchemy.read_models.journal import TOTALS, Note, archive, run, service
from tests.support.durable.service import (
    HOUR,
    PATIENCE,
    Step,
    notes,
    on_servers,
    record,
)
from tests.support.waiting import eventually

FAR_EAST = {
    "asyncpg": {"server_settings": {"timezone": "Asia/Tokyo"}},
    "psycopg": {"options": "-c timezone=Asia/Tokyo"},
}


async def add_note(event: Step, session: AsyncSession) -> None:
    if event.label == "c1":
        await session.execute(sa.insert(TOTALS))
    session.add(Note(label=event.label))


async def commit_and_wait(app, label):
    async with app.session() as session, session.begin():
        await session.run_sync(lambda sync_session: record(app, sync_session, label))
    await app.wait_until_handled_async(app.committed_events(session), "journal", timeout=PATIENCE)


def erase_and_rebuild(app):
    app.history.erase("order", "b", by="ops", reason="asked")
    plan = app.read_models.rebuild("journal")
    eventually(lambda: app.read_models.status("journal").phase == "READY")
    assert plan.oldest == app.history.timeline("order", "a").events[0].created_at
    assert abs(plan.oldest - dt.datetime.now(dt.UTC)) < HOUR
    assert app.read_models.status("journal").since_progress < HOUR


@pytest.mark.slow
@on_servers
def test_erase_rebuild_and_wait(database, app):
    async def main():
        driver = ASYNC_DRIVERS[database.dialect.name]
        url = database.url.set(drivername=f"{database.dialect.name}+{driver}")
        arguments = FAR_EAST.get(driver, {"init_command": "SET time_zone = '+09:00'"})
        engine = create_async_engine(url, connect_args=arguments)
        worker = service(engine, add_note, retry=Retry(attempts=1))
        async with worker.lifespan():
            await asyncio.to_thread(erase_and_rebuild, worker)
            await commit_and_wait(worker, "a3")
            with pytest.raises(EventNotHandledError, match="changes table totals"):
                await commit_and_wait(worker, "c1")

    run(app, "a1 b1 a2")
    archive(app)

    asyncio.run(main())

    assert notes(database) == ["a1", "a2", "a3"]
