"""Maps exceptions to HTTP responses, in the format of FastAPI's own 422."""

from http import HTTPStatus

from fastapi import Request
from fastapi.responses import JSONResponse

from examples.checkout.orders.domain import OrderStatusError
from pragmatic_ddd.errors import (
    AggregateNotFoundError,
    BrokenRuleAggregateError,
    BrokenRuleError,
    ConcurrencyError,
)

STATUS_OF: dict[type[Exception], HTTPStatus] = {
    AggregateNotFoundError: HTTPStatus.NOT_FOUND,
    ConcurrencyError: HTTPStatus.CONFLICT,  # every attempt has lost to another transaction
    OrderStatusError: HTTPStatus.CONFLICT,
    BrokenRuleAggregateError: HTTPStatus.UNPROCESSABLE_ENTITY,  # the order's invariants
}


async def error_response(_request: Request, error: Exception) -> JSONResponse:
    status = next(status for kind, status in STATUS_OF.items() if isinstance(error, kind))
    errors = error.errors if isinstance(error, BrokenRuleAggregateError) else [error]
    return JSONResponse({"detail": [_detail(cause) for cause in errors]}, status)


def _detail(error: Exception) -> dict[str, str]:
    if isinstance(error, OrderStatusError):
        return {"type": error.code, "msg": str(error)}
    if isinstance(error, BrokenRuleError):
        return {"type": error.code, "msg": error.text}
    if isinstance(error, ConcurrencyError):  # its own message may name tables
        return {"type": "conflict", "msg": "a concurrent change came first: try again"}
    return {"type": "not-found", "msg": str(error)}
