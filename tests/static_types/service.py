"""Static type assertions for ``Application.service``; checked by mypy and pyright, never run."""

from typing import assert_type

import punq
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession
from sqlalchemy.orm import Session

from pragmatic_ddd_app import Application, Router
from pragmatic_ddd_local import InMemoryEventManager
from pragmatic_ddd_rocketmq import RocketMqEventManager


def engines(engine: sa.Engine, async_engine: AsyncEngine, metadata: sa.MetaData) -> None:
    app = Application.service("shop", engine, metadata=metadata, routers=[Router()])
    assert_type(app.session(), Session)
    async_app = Application.service("shop", async_engine, metadata=metadata)
    assert_type(async_app.session(), AsyncSession)


def event_managers(engine: sa.Engine, metadata: sa.MetaData) -> None:
    Application.service("shop", engine, metadata=metadata, event_manager=InMemoryEventManager)
    Application.service("shop", engine, metadata=metadata, event_manager=RocketMqEventManager)
    app = Application.service("shop", engine, metadata=metadata, ports=punq.Container())
    assert_type(app.session(), Session)


def mistakes(engine: sa.Engine, metadata: sa.MetaData) -> None:
    Application.service("shop", engine, metadata=metadata, router=[])  # type: ignore[call-arg]
    Application.service("shop", engine, metadata=metadata, strict=True)  # type: ignore[call-arg]
    Application.service("shop", engine, metadata=metadata, tracing="no")  # type: ignore[arg-type]
