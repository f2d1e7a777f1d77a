"""The responses to errors that a client can act on. Every other error is a 500."""

from fastapi import FastAPI, Request
from fastapi.exceptions import RequestValidationError
from fastapi.responses import JSONResponse
from pragmatic_ddd import (
    AggregateNotFoundError,
    ConcurrencyError,
    DomainError,
    ForeignEventError,
    OperationError,
    VersionMismatchError,
)
from pragmatic_ddd_app import ScrollPositionError

STATUSES: dict[type[Exception], int] = {
    AggregateNotFoundError: 404,
    VersionMismatchError: 412,  # before its base class
    ConcurrencyError: 409,
    DomainError: 422,
}


def add_error_responses(api: FastAPI) -> None:
    for kind in STATUSES:
        api.add_exception_handler(kind, error_response)
    api.add_exception_handler(ScrollPositionError, invalid_cursor_response)
    api.exception_handler(RequestValidationError)(invalid_request_response)


async def error_response(request: Request, error: Exception) -> JSONResponse:
    if isinstance(error, ForeignEventError | OperationError):
        raise error  # these DomainErrors are bugs in the model, not in the request
    status = next(code for kind, code in STATUSES.items() if isinstance(error, kind))
    return JSONResponse({"detail": str(error)}, status)


async def invalid_cursor_response(request: Request, error: Exception) -> JSONResponse:
    return JSONResponse({"detail": "invalid cursor: pass the next_cursor of a page"}, 422)


async def invalid_request_response(request: Request, error: RequestValidationError) -> JSONResponse:
    # FastAPI's own response repeats the input, so it fails if that is NaN or invalid Unicode.
    problems = [{key: problem[key] for key in ("type", "loc", "msg")} for problem in error.errors()]
    return JSONResponse({"detail": problems}, 422)
