"""What FastAPI passes to the routes."""

from typing import Annotated

from fastapi import Depends, Request
from sqlalchemy.ext.asyncio import AsyncEngine

from pragmatic_ddd_app import Application


async def _app(request: Request) -> Application[AsyncEngine]:
    app: Application[AsyncEngine] = request.app.state.app
    return app


App = Annotated[Application[AsyncEngine], Depends(_app)]
