"""The ``console`` command."""

import importlib.util
import signal
import sys
from typing import Annotated

import typer

from pragmatic_ddd_cli import options
from pragmatic_ddd_cli.targets import opened
from pragmatic_ddd_cli.terminal import (
    USAGE_ERROR,
    CommandError,
    login_name,
    print_line,
    set_up_logging,
)

_REQUIRED = ("jinja2", "starlette", "uvicorn")


def console(
    *,
    host: Annotated[str, typer.Option(help="The address to listen on.")] = "127.0.0.1",
    port: Annotated[int, typer.Option(min=0, max=65535, help="0 picks a free port.")] = 8470,
    allowed_hosts: Annotated[
        list[str] | None,
        typer.Option(
            "--allowed-host", metavar="NAME", help="Another host name to accept. Repeatable."
        ),
    ] = None,
    read_only: Annotated[bool, typer.Option("--read-only", help="Reject all actions.")] = False,
    app: options.App = None,
    database: options.Database = None,
    table: options.Table = None,
) -> None:
    """Serve the web console. Its token is generated, or $PRAGMATIC_DDD_CONSOLE_TOKEN.

    It needs the extra `console`.
    """
    if missing := [name for name in _REQUIRED if importlib.util.find_spec(name) is None]:
        fix = 'in the clone of pragmatic-ddd, run pip install ".[console]"'
        problem = f"the console needs {', '.join(missing)}: {fix}"
        raise CommandError(problem, USAGE_ERROR)

    def announce(address: str) -> None:
        # After its shutdown, uvicorn raises the signal again.
        signal.signal(signal.SIGTERM, signal.default_int_handler)
        set_up_logging()
        print_line(f"Console: {address}")
        sys.stdout.flush()

    with opened(app, database, table) as target:
        # After the application, whose logging configuration may disable existing loggers.
        from pragmatic_ddd_console.server import serve

        target.operations.store.backlog()  # reports a wrong URL or a missing table now
        serve(
            target.app or target.operations,
            actor=f"{login_name()} (token)",
            on_listening=announce,
            host=host,
            port=port,
            allowed_hosts=allowed_hosts or (),
            read_only=read_only,
            subscribers=None if target.app else target.subscribers(),
        )
