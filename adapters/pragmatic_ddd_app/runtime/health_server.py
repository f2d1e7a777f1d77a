"""The HTTP server for the health checks of a worker, which has no web framework."""

import contextlib
import socket
import socketserver
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler

from pragmatic_ddd._loggers import get_logger
from pragmatic_ddd.application.background.threads import start_thread
from pragmatic_ddd.application.inputs.arguments import check_non_blank, safe_repr
from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd_app.runtime.health import HealthResponse

_logger = get_logger(__name__)

_MAX_PORT = 65_535
_STOP_POLL_SECONDS = 0.1


@contextlib.contextmanager
def health_server(
    host: str, port: int | None, response_for: Callable[[str], HealthResponse]
) -> Iterator[Callable[[], None]]:
    """Bind an address, unless ``port`` is ``None``, and yield a function that starts serving.

    Raises:
        ConfigurationError: The address is invalid or in use.
    """
    if port is None:
        yield lambda: None
        return
    check_non_blank("health_host", host)
    if type(port) is not int or not 0 <= port <= _MAX_PORT:
        problem = f"health_port must be an int from 0 to {_MAX_PORT}, got {safe_repr(port)}"
        raise ConfigurationError([problem])
    try:
        server = _Server(host, port, response_for)
    except OSError as error:
        fix = "change health_host or health_port"
        raise ConfigurationError([f"cannot listen on {host}:{port} ({error}): {fix}"]).with_fix(
            fix, command_line="change --health-host or --health-port"
        ) from error
    with server, contextlib.ExitStack() as stack:

        def serve() -> None:
            start_thread("health-server", lambda: server.serve_forever(_STOP_POLL_SECONDS))
            stack.callback(server.shutdown)
            _logger.info("serving health checks on %s port %d", host, server.server_address[1])

        yield serve


# Not HTTPServer, whose reverse DNS lookup can delay the start.
class _Server(socketserver.ThreadingTCPServer):
    allow_reuse_address = True
    daemon_threads = True

    def __init__(self, host: str, port: int, response_for: Callable[[str], HealthResponse]) -> None:
        self.address_family = socket.AF_INET6 if ":" in host else socket.AF_INET
        self.response_for = response_for
        super().__init__((host, port), _Handler)

    def handle_error(self, request: object, client_address: object) -> None:
        del request, client_address
        _logger.warning("a health request failed", exc_info=True)  # noqa: LOG014  # in a handler


class _Handler(BaseHTTPRequestHandler):
    server: _Server
    timeout = 10  # a silent client must not keep its thread

    def do_GET(self) -> None:
        body, status, headers = self.server.response_for(self.path)
        with contextlib.suppress(ConnectionError):  # the client has given up
            self.send_response_only(status)
            for name, value in {**headers, "Content-Length": str(len(body))}.items():
                self.send_header(name, value)
            self.end_headers()
            if self.command != "HEAD":
                self.wfile.write(body)

    def do_HEAD(self) -> None:
        self.do_GET()

    def log_message(self, format: str, *args: object) -> None:  # noqa: A002  # the base's name
        _logger.debug(format, *args)
