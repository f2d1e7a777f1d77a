"""The web server's entry point: ``uvicorn shop.api:api``."""

import logging

from fastapi import FastAPI, Request, Response

from shop.composition_root import app
from shop.error_responses import add_error_responses
from shop.routes import orders

# uvicorn configures only its own loggers.
logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(name)s: %(message)s")

api = FastAPI(title="Shop", lifespan=app.lifespan)
api.include_router(orders)
add_error_responses(api)


# Async, so that a probe does not queue behind requests that wait for the database.
@api.get("/healthz")
@api.get("/readyz")
async def probe(request: Request) -> Response:
    return Response(*app.health_response(request.url.path))
