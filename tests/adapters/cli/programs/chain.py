"""An application whose first subscriber raises an event for the second."""

import asyncio
import os

from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from tests.support.durable.service import Echo, Note, Step, an_app, record

app = an_app(create_async_engine(os.environ["URL"]))


@app.subscriber("first")
async def first(event: Step, session: AsyncSession) -> None:
    await asyncio.sleep(0.2)
    session.add(Note(label=event.label))
    record(app, session.sync_session, event.label, Echo)


@app.subscriber("second")
def second(event: Echo) -> None: ...
