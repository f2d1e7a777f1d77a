"""The example's API, plus a middleware that cancels requests and a subscriber that journals."""

import asyncio
import contextlib
import logging
import os
import time

import anyio
import attrs
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession
from starlette.datastructures import Headers
from starlette.responses import Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from examples.checkout.api import create_api
from examples.checkout.composition_root import create_app
from pragmatic_ddd import DomainEvent
from pragmatic_ddd.application.durable.intake import Intake

CANCEL_AFTER = "x-cancel-after"  # a multiple of the typical duration of a request
CANCEL_WITH = "x-cancel-with"
CANCELLED = 504
STORED = "passed to the delivery store:"

# Without a unique event id, so that an event that is applied twice has two rows.
journal = sa.Table(
    "journal",
    sa.MetaData(),
    sa.Column("id", sa.Integer, primary_key=True),
    sa.Column("event_id", sa.Text, nullable=False),
    sa.Column("aggregate", sa.Text, nullable=False),
    sa.Column("version", sa.Integer, nullable=False),
    sa.Column("process_id", sa.Integer, nullable=False),
)


def create_server() -> ASGIApp:
    logging.basicConfig(format="%(asctime)s %(process)d %(levelname)s %(name)s: %(message)s")
    _print_stored_events()
    app = create_app()

    @app.subscriber("journal")
    async def record(event: DomainEvent, session: AsyncSession) -> None:
        row = sa.insert(journal).values(
            event_id=event.event_id,
            aggregate=f"{event.event_type.split('.')[1]} {event.aggregate_id}",  # order or checkout
            version=event.aggregate_version,
            process_id=os.getpid(),
        )
        await session.execute(row)

    return Cancelling(create_api(app))


def _print_stored_events() -> None:
    """Show that duplicates have arrived, because the store drops them without a trace."""
    store = Intake.store

    def printing(self, events):
        names = store(self, events)
        os.write(1, "".join(f"{STORED} {event.message.message_id}\n" for event in events).encode())
        return names

    Intake.store = printing  # type: ignore[method-assign]  # only in the server's processes


@attrs.define
class Cancelling:
    """A request timeout that the client chooses. A disconnect would not cancel the handler."""

    api: ASGIApp
    typical_seconds: float = 0.05

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            await self.api(scope, receive, send)
        elif CANCEL_AFTER in Headers(scope=scope):
            await self._call_with_timeout(scope, receive, send)
        else:
            start = time.monotonic()
            await self.api(scope, receive, send)
            self.typical_seconds += (time.monotonic() - start - self.typical_seconds) / 10

    async def _call_with_timeout(self, scope: Scope, receive: Receive, send: Send) -> None:
        headers = Headers(scope=scope)
        seconds = float(headers[CANCEL_AFTER]) * self.typical_seconds
        response: list[Message] = []

        async def buffer(message: Message) -> None:
            response.append(message)

        if headers[CANCEL_WITH] == "anyio":  # cancels every later await too
            with anyio.move_on_after(seconds):
                await self.api(scope, receive, buffer)
        else:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    await self.api(scope, receive, buffer)
        if not response:
            await Response(status_code=CANCELLED)(scope, receive, send)
        for message in response:
            await send(message)
