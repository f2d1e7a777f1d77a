"""Static type assertions for ``Application.service``; checked by mypy and pyright, never run."""

from typing import assert_type

import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession
from sqlalchemy.orm import Session

from pragmatic_ddd_app import Application, Router


def engines(engine: sa.Engine, async_engine: AsyncEngine, metadata: sa.MetaData) -> None:
    app = Application.service("shop", engine, metadata=metadata, routers=[Router()])
    assert_type(app.session(), Session)
    async_app = Application.service("shop", async_engine, metadata=metadata)
    assert_type(async_app.session(), AsyncSession)


def mistakes(engine: sa.Engine, metadata: sa.MetaData) -> None:
    Application.service("shop", engine, metadata=metadata, router=[])  # type: ignore[call-arg]
    Application.service("shop", engine, metadata=metadata, strict="no")  # type: ignore[arg-type]
