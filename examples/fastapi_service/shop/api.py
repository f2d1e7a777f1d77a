"""The web server's entry point: ``uvicorn shop.api:api``."""

import logging

from fastapi import FastAPI, Request, Response
from fastapi.responses import JSONResponse
from pragmatic_ddd.errors import (
    AggregateNotFoundError,
    ConcurrencyError,
    DomainError,
    VersionMismatchError,
)

from shop.composition_root import app
from shop.routes import orders

# uvicorn configures only its own loggers.
logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(name)s: %(message)s")

api = FastAPI(title="Shop", lifespan=app.lifespan)
api.include_router(orders)


# Async, so that a probe does not queue behind requests that wait for the database.
@api.get("/healthz")
@api.get("/readyz")
async def probe(request: Request) -> Response:
    return Response(*app.health_response(request.url.path))


STATUSES: dict[type[Exception], int] = {
    AggregateNotFoundError: 404,
    VersionMismatchError: 412,  # before its base class
    ConcurrencyError: 409,
    DomainError: 422,
}


async def error_response(request: Request, error: Exception) -> JSONResponse:
    status = next(code for kind, code in STATUSES.items() if isinstance(error, kind))
    return JSONResponse({"detail": str(error)}, status)


for kind in STATUSES:
    api.add_exception_handler(kind, error_response)
