"""Who may use the console: host names, authentication, and protection from cross-site requests."""

import hmac
import inspect
import re
import secrets
from collections.abc import Awaitable, Callable, Iterable
from http import HTTPStatus
from urllib.parse import parse_qsl, quote

from starlette.concurrency import run_in_threadpool
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response

from pragmatic_ddd.application.inputs.arguments import checked_ids, safe_repr

#: Returns the name of a request's actor, ``None`` to refuse it, or a response to send instead.
Auth = Callable[[Request], Awaitable[str | Response | None] | str | Response | None]

LOOPBACK = ("localhost", "127.0.0.1", "::1")
HEADERS = {
    "Content-Security-Policy": (
        "default-src 'none'; style-src 'self'; img-src 'self'; form-action 'self'; "
        "base-uri 'none'; frame-ancestors 'none'"
    ),
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "same-origin",  # with no-referrer, a form would send "Origin: null"
    "X-Content-Type-Options": "nosniff",
    "X-Frame-Options": "DENY",
}
CSRF_COOKIE = "pragmatic_ddd_csrf"

_MAX_FORM_BYTES = 6 << 20  # holds 5,000 ids of the greatest length
_MAX_FORM_FIELDS = 10
_CSRF_TOKEN = re.compile(r"[0-9a-f]{64}")
_HOST_NAME = re.compile(r"[\w.-]+|[0-9a-f]*(?::[0-9a-f.]*){2,}", re.ASCII)
_HOST_HEADER = re.compile(r"(?:([\w.-]+)|\[([0-9a-f:.]+)\])(?::\d{1,5})?", re.ASCII)


def checked_hosts(hosts: Iterable[str]) -> frozenset[str]:
    """Return the allowed host names in lower case, and IPv6 addresses without brackets."""
    names = [host.lower().strip("[]") for host in checked_ids("allowed_hosts", hosts)]
    if not names or not all(map(_HOST_NAME.fullmatch, names)):
        raise ValueError(
            "allowed_hosts must be host names without a scheme, port or wildcard, such as "
            f"shop.example.com, got {safe_repr(names)}"
        )
    return frozenset(names)


def check_host(request: Request, allowed: frozenset[str]) -> None:
    """Reject other host names, through which a website could read the console (DNS rebinding)."""
    match = _HOST_HEADER.fullmatch(request.headers.get("host", "").lower())
    if match is None or (match[1] or match[2]) not in allowed:
        problem = "This host name is not allowed. Add it to allowed_hosts, or pass --allowed-host."
        raise HTTPException(HTTPStatus.BAD_REQUEST, problem)


async def authenticate(request: Request, auth: Auth) -> str | Response:
    """Return the request's actor, or the response that ``auth`` wants to send instead."""
    # The threads are the host application's, and may all be busy during an incident.
    is_async = any(map(inspect.iscoroutinefunction, (auth, type(auth).__call__)))
    called = auth(request) if is_async else await run_in_threadpool(auth, request)
    result: object = await called if inspect.isawaitable(called) else called
    if isinstance(result, Response) or (isinstance(result, str) and result.strip()):
        return result
    if result is None or result is False or isinstance(result, str):
        raise HTTPException(HTTPStatus.FORBIDDEN, "You are not allowed to use this console.")
    raise TypeError(
        f"auth must return the actor's name, None or a Response, got {type(result).__name__}"
    )


def csrf_token(request: Request) -> str:
    """Return the token in the browser's cookie, or a new one. Workers share no secret."""
    token = request.cookies.get(CSRF_COOKIE, "")
    return token if _CSRF_TOKEN.fullmatch(token) else secrets.token_hex(32)


def set_cookie(request: Request, response: Response, name: str, value: str) -> None:
    """Set a session cookie for the console's path."""
    is_secure = request.scope.get("scheme") == "https"
    path = prefix_of(request) + "/"
    # Not Strict, which would log the operator out when following a link from an alert.
    response.set_cookie(name, value, path=path, secure=is_secure, httponly=True, samesite="lax")


def prefix_of(request: Request) -> str:
    """Return the path at which the console is mounted, without a trailing slash."""
    return quote(request.scope.get("root_path", "")).rstrip("/")


def is_equal(given: str, expected: str) -> bool:
    """Compare secrets in constant time."""
    return hmac.compare_digest(given.encode(errors="replace"), expected.encode(errors="replace"))


async def trusted_form(request: Request) -> dict[str, str]:
    """Return the fields of a form that one of the console's own pages has sent."""
    if not _is_same_origin(request):
        raise HTTPException(HTTPStatus.FORBIDDEN, "The request came from another site.")
    body = bytearray()
    async for chunk in request.stream():
        body += chunk
        if len(body) > _MAX_FORM_BYTES:
            raise HTTPException(413, f"The form is larger than {_MAX_FORM_BYTES:,} bytes.")
    try:
        form = dict(parse_qsl(body.decode(), max_num_fields=_MAX_FORM_FIELDS))
    except ValueError:
        raise HTTPException(HTTPStatus.BAD_REQUEST, "The form is malformed.") from None
    if not is_equal(form.get("csrf", ""), csrf_token(request)):
        problem = "The form's CSRF token is missing or outdated. Reload the page and try again."
        raise HTTPException(HTTPStatus.FORBIDDEN, problem)
    return form


def _is_same_origin(request: Request) -> bool:
    # Cookies are shared between ports and subdomains, so the CSRF token alone is not enough.
    headers = request.headers
    if "sec-fetch-site" in headers:  # unlike Origin, it is right behind a proxy that changes Host
        return headers["sec-fetch-site"] == "same-origin"
    origin = headers.get("origin")
    return origin is None or origin.lower().partition("://")[2] == headers["host"].lower()
