"""The console as a server of its own, protected by a token."""

import contextlib
import hmac
import os
import secrets
import socket
from collections.abc import Callable, Iterable
from http import HTTPStatus
from typing import Any
from urllib.parse import quote, urlencode

import attrs
import uvicorn
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import RedirectResponse, Response

from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd_app import Application
from pragmatic_ddd_console.console import Console
from pragmatic_ddd_console.security import LOOPBACK, is_equal, set_cookie
from pragmatic_ddd_sqlalchemy.operations import OutboxOperations, SubscriberOperations

__all__ = ["serve"]

_VARIABLE = "PRAGMATIC_DDD_CONSOLE_TOKEN"
_MIN_TOKEN_LENGTH = 16
_WILDCARDS = {"0.0.0.0": "127.0.0.1", "::": "::1"}  # noqa: S104  # only compared


@attrs.frozen
class TokenAuth:
    """Exchanges ``?token=`` for a cookie, and accepts that cookie as ``actor``."""

    token: str = attrs.field(repr=False)
    actor: str
    cookie: str

    def __call__(self, request: Request) -> str | Response:
        """Return the actor, or a redirect that removes the token from the address."""
        session = hmac.new(os.fsencode(self.token), b"session", "sha256").hexdigest()
        query = request.query_params
        if "token" not in query:
            if is_equal(request.cookies.get(self.cookie, ""), session):
                return self.actor
        elif request.method == "GET" and self._is_token(query["token"]):
            rest = urlencode([pair for pair in query.multi_items() if pair[0] != "token"])
            path = "/" + quote(request.scope["path"]).lstrip("/")  # "//" would name another host
            response = RedirectResponse(f"{path}?{rest}" if rest else path, HTTPStatus.SEE_OTHER)
            set_cookie(request, response, self.cookie, session)
            return response
        raise HTTPException(
            HTTPStatus.FORBIDDEN,
            "The token is missing or wrong. Open the address that the console printed when it "
            "started, including ?token=.",
        )

    def _is_token(self, given: str) -> bool:
        # In an address, the "+" of a pasted Base64 token means a space.
        return is_equal(given.replace(" ", "+"), self.token.replace(" ", "+"))


def serve(
    source: Application[Any] | OutboxOperations,
    *,
    actor: str,
    on_listening: Callable[[str], object],
    host: str = "127.0.0.1",
    port: int = 8470,
    allowed_hosts: Iterable[str] = (),
    read_only: bool = False,
    subscribers: SubscriberOperations | None = None,
) -> None:
    """Serve the console until SIGINT or SIGTERM. ``on_listening`` receives its address.

    The audit log names the process's login name as the actor, because a token identifies no user.

    Raises:
        ConfigurationError: The address is invalid or in use, or the token is too short.
    """
    given = os.environ.get(_VARIABLE)
    given = given and given.strip()  # a secret from a file often ends with a line break
    if given is not None and len(given) < _MIN_TOKEN_LENGTH:
        problem = f"{_VARIABLE} must have at least {_MIN_TOKEN_LENGTH} characters, got {len(given)}"
        raise ConfigurationError([problem])
    token, name = given or secrets.token_urlsafe(32), _WILDCARDS.get(host, host)
    with _listening(host, port) as listener:
        port = listener.getsockname()[1]
        # Browsers share cookies between ports, and two consoles must not overwrite each other's.
        auth = TokenAuth(token, actor, cookie=f"pragmatic_ddd_console_{port}")
        hosts = [*LOOPBACK, name, *allowed_hosts]
        try:
            console = Console(
                source, auth=auth, allowed_hosts=hosts, read_only=read_only, subscribers=subscribers
            )
        except ValueError as error:
            raise ConfigurationError([str(error)]) from None
        config = uvicorn.Config(
            console,
            access_log=False,  # it would contain the token
            log_config=None,
            log_level="warning",
            lifespan="off",
            ws="none",
            server_header=False,
        )
        address = f"[{name}]:{port}" if ":" in name else f"{name}:{port}"
        with contextlib.suppress(KeyboardInterrupt):
            on_listening(f"http://{address}/?token={f'${_VARIABLE}' if given else token}")
            uvicorn.Server(config).run([listener])


def _listening(host: str, port: int) -> socket.socket:
    if not host.strip():  # an unset shell variable must not mean every interface
        raise ConfigurationError(["--host must not be empty"])
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        return socket.create_server((host, port), family=family)
    except (OSError, TypeError) as error:  # TypeError: the name cannot be encoded
        reason = str(error).partition(" (while")[0]
        problem = f"cannot listen on {host} port {port} ({reason}): change --host or --port"
        raise ConfigurationError([problem]) from error
