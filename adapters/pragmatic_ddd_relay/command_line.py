"""The command line for running a relay and operating the outbox.

For an ``Application``, ``pragmatic-ddd`` replaces it. It keeps working, but gets no new features.

Usage::

    python -m pragmatic_ddd_relay run --app shop.relay:application
    python -m pragmatic_ddd_relay backlog|failed|replay|skip --app shop.relay:application …

Exit codes::

    0  the command succeeded, a signal stopped the relay, or --once has no due messages left
    1  the process failed, due messages could not be sent, or replay or skip ignored a message
    2  invalid arguments, or --app could not be loaded

``backlog`` prints one name and value per line. ``failed`` prints these columns, separated by tabs:
message id, aggregate type, aggregate id, event type, attempts, time stored and last error.
"""

import argparse
import contextlib
import io
import logging
import os
import sys
import time
import traceback
from collections.abc import Callable, Sequence

from pragmatic_ddd.application.configuration.urls import without_credentials
from pragmatic_ddd.application.launch.app_lifespan import entered
from pragmatic_ddd.application.launch.app_loading import import_application
from pragmatic_ddd.application.logs.log_lines import OneLineFormatter, describe_error
from pragmatic_ddd.application.outbox.relay.service import FAILURE, SUCCESS, RelayService
from pragmatic_ddd.errors import ConfigurationError, PragmaticError
from pragmatic_ddd.ports import IOutboxOperations
from pragmatic_ddd_relay import commands
from pragmatic_ddd_relay.application import relay_of
from pragmatic_ddd_relay.commands import CommandOutput

USAGE_ERROR = 2

_LEVELS = ("debug", "info", "warning", "error")

_Command = Callable[[IOutboxOperations, argparse.Namespace], CommandOutput]


def main(arguments: Sequence[str]) -> int:
    """Run the command and return the exit code.

    Raises:
        SystemExit: The arguments are invalid, or help was requested.
    """
    options = _parsed(arguments)
    _set_up_logging(options.log_level)
    with contextlib.ExitStack() as stack:
        try:
            provided = stack.enter_context(entered(options.app, import_application(options.app)))
            application = relay_of(options.app, provided)
        except ConfigurationError as error:
            _print_load_error(error)
            return USAGE_ERROR
        if options.command:
            return _run_command(options.command, application.relay.store, options)
        service = RelayService(application=application)
        return service.run_once() if options.once else service.run()


def _run_command(command: _Command, outbox: IOutboxOperations, options: argparse.Namespace) -> int:
    """Run an operator command and print its output, without starting the application."""
    try:
        output = command(outbox, options)
    except PragmaticError as error:
        print(f"error: {describe_error(error)}", file=sys.stderr)
        return FAILURE
    for remark in output.remarks:
        print(remark, file=sys.stderr)
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="backslashreplace")  # not every terminal has every character
    try:
        print(*output.lines, sep="\n", end="\n" if output.lines else "", flush=True)
    except BrokenPipeError:  # e.g. `| head`; keep the flush at exit from failing too
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
    return SUCCESS if output.is_complete else FAILURE


def _parsed(arguments: Sequence[str]) -> argparse.Namespace:
    """Parse the arguments, hiding any URL with a password that a usage error repeats."""
    errors = io.StringIO()
    try:
        with contextlib.redirect_stderr(errors):
            return _parser().parse_args(arguments)
    finally:
        sys.stderr.write(without_credentials(errors.getvalue(), arguments))


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m pragmatic_ddd_relay",
        description="Publish messages from the outbox, and inspect, replay or skip dead letters.",
    )
    app = argparse.ArgumentParser(add_help=False)
    app.add_argument(
        "--app",
        required=True,
        metavar="MODULE:NAME",
        help="an Application, or a function that takes no arguments and returns an Application, "
        "a RelayApplication or an OutboxRelay",
    )
    add = parser.add_subparsers(required=True, metavar="command").add_parser
    _describe_run(add("run", parents=[app], help="run a relay"))
    _describe_backlog(add("backlog", parents=[app], help="count unsent messages"))
    _describe_failed(add("failed", parents=[app], help="list dead letters"))
    _describe_replay(add("replay", parents=[app], help="requeue dead letters"))
    _describe_skip(add("skip", parents=[app], help="skip dead letters to unblock their aggregates"))
    return parser


def _describe_run(command: argparse.ArgumentParser) -> None:
    command.set_defaults(command=None)
    command.description = "Run a relay until it receives SIGTERM or SIGINT."
    command.add_argument(
        "--once", action="store_true", help="send all due messages, apply retention, then exit"
    )
    command.add_argument(
        "--log-level",
        choices=_LEVELS,
        default="info",
        type=str.lower,
        help="minimum level to log (default: info)",
    )


def _describe_backlog(command: argparse.ArgumentParser) -> None:
    command.set_defaults(command=_backlog, log_level="warning")
    command.description = (
        "Print the number of unsent messages by status, and the age of the oldest."
    )


def _describe_failed(command: argparse.ArgumentParser) -> None:
    command.set_defaults(command=_failed, log_level="warning")
    command.description = (
        "List dead letters, one per line, with tab-separated columns: message id, aggregate type, "
        "aggregate id, event type, attempts, creation time, last error."
    )
    command.add_argument(
        "--limit", type=_positive_int, default=100, help="maximum number to list (default: 100)"
    )
    command.add_argument(
        "--after-id",
        type=int,
        default=0,
        help="start after this row id, shown with the previous page",
    )


def _describe_replay(command: argparse.ArgumentParser) -> None:
    command.set_defaults(command=_replay, log_level="warning")
    command.description = "Requeue dead letters. A relay sends them on its next poll."
    command.add_argument("message_ids", nargs="+", metavar="MESSAGE_ID")
    command.add_argument(
        "--out-of-order",
        action="store_true",
        help="also replay skipped messages, even if later events of their aggregate were sent",
    )


def _describe_skip(command: argparse.ArgumentParser) -> None:
    command.set_defaults(command=_skip, log_level="warning")
    command.description = "Mark dead letters SKIPPED, so that the messages they block are sent."
    command.add_argument("message_ids", nargs="+", metavar="MESSAGE_ID")
    command.add_argument("--by", required=True, type=_non_blank, help="who made the decision")
    command.add_argument(
        "--reason", required=True, type=_non_blank, help="the reason, stored with the row"
    )


def _positive_int(text: str) -> int:
    number = int(text)
    if number < 1:
        raise argparse.ArgumentTypeError(f"must be a positive integer, got {text}")
    return number


def _non_blank(text: str) -> str:
    if not text.strip():
        raise argparse.ArgumentTypeError("must not be blank")
    return text


def _backlog(outbox: IOutboxOperations, _: argparse.Namespace) -> CommandOutput:
    return commands.backlog(outbox)


def _failed(outbox: IOutboxOperations, options: argparse.Namespace) -> CommandOutput:
    return commands.failed(outbox, limit=options.limit, after_id=options.after_id)


def _replay(outbox: IOutboxOperations, options: argparse.Namespace) -> CommandOutput:
    return commands.replay(outbox, options.message_ids, out_of_order=options.out_of_order)


def _skip(outbox: IOutboxOperations, options: argparse.Namespace) -> CommandOutput:
    return commands.skip(outbox, options.message_ids, by=options.by, reason=options.reason)


def _set_up_logging(level: str) -> None:
    handler = logging.StreamHandler(sys.stderr)
    formatter = OneLineFormatter("%(asctime)s %(levelname)s %(name)s: %(message)s")
    formatter.converter = time.gmtime
    handler.setFormatter(formatter)
    logging.basicConfig(level=level.upper(), handlers=[handler])


def _print_load_error(error: ConfigurationError) -> None:
    cause = error.__cause__
    if cause is not None and not isinstance(cause, PragmaticError):
        traceback.print_exception(cause)
    print(f"error: {error}", file=sys.stderr)
