"""The example's API, plus a middleware that cancels requests and a service that journals."""

import asyncio
import contextlib
import logging
import os
import time
from collections.abc import AsyncIterator

import anyio
import attrs
import sqlalchemy as sa
from fastapi import FastAPI
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession, create_async_engine
from starlette.datastructures import Headers
from starlette.responses import Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from examples.checkout.api import create_api
from examples.checkout.contracts import ContractEvent
from examples.checkout.orders.domain import OrderEvent, PaymentOverdue
from examples.checkout.settings import Settings
from pragmatic_ddd import DomainEvent
from pragmatic_ddd.application.durable.intake import Intake
from pragmatic_ddd_app import Application

CANCEL_AFTER = "x-cancel-after"  # a multiple of the typical duration of a request
CANCEL_WITH = "x-cancel-with"
CANCELLED = 504
AUDITOR_SCHEMA = "auditor"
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
    settings = Settings.from_environment()
    auditor = create_auditor(settings)
    _print_stored_events(auditor_group(settings))
    api = create_api()
    orders_lifespan = api.router.lifespan_context

    @contextlib.asynccontextmanager
    async def lifespan(server: FastAPI) -> AsyncIterator[None]:
        async with auditor.lifespan(), orders_lifespan(server):
            yield

    api.router.lifespan_context = lifespan
    return Cancelling(api)


def auditor_group(settings: Settings) -> str:
    return f"{settings.topic}-auditor"


def create_auditor(settings: Settings) -> Application[AsyncEngine]:
    """Create a second service, which receives the orders' events through the broker."""
    app = Application.service(
        auditor_group(settings),
        create_async_engine(settings.database_url),
        metadata=sa.MetaData(schema=AUDITOR_SCHEMA),
        events=[ContractEvent, OrderEvent, PaymentOverdue],
        broker=settings.broker_url,
        topic=settings.topic,
        roles="consume",
    )

    @app.subscriber("journal", topic=settings.topic)
    async def record(event: DomainEvent, session: AsyncSession) -> None:
        row = sa.insert(journal).values(
            event_id=event.event_id,
            aggregate=f"{event.event_type.split('.')[1]} {event.aggregate_id}",  # order or checkout
            version=event.aggregate_version,
            process_id=os.getpid(),
        )
        await session.execute(row)

    return app


def _print_stored_events(group: str) -> None:
    """Show that duplicates have arrived, because the store drops them without a trace."""
    store = Intake.store

    def printing(self, events):
        names = store(self, events)
        if self.deliveries.group == group:
            lines = [f"{STORED} {event.message.message_id}\n" for event in events]
            os.write(1, "".join(lines).encode())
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
