"""Formats errors and log records so that each takes one line of a process's output."""

import logging
from types import TracebackType

from pragmatic_ddd.errors import PragmaticError

_MAX_LINE_LENGTH = 1000
_INDENT = "    "

_ExcInfo = tuple[type[BaseException], BaseException, TracebackType | None] | tuple[None, None, None]


def describe_error(error: BaseException) -> str:
    """Format an error as one line, prefixed with its class unless it is a ``PragmaticError``."""
    name, text = type(error).__name__, str(error)
    if not isinstance(error, PragmaticError):
        text = f"{name}: {text}"
    return one_line(text) or name


def one_line(text: str) -> str:
    """Collapse text to one line and truncate it to a readable length."""
    line = " ".join(text.split())
    return line if len(line) <= _MAX_LINE_LENGTH else f"{line[: _MAX_LINE_LENGTH - 1]}…"


class OneLineFormatter(logging.Formatter):
    """Writes each record on one line, and a traceback indented below it.

    This keeps the text of a message or an error from being mistaken for another record.
    """

    default_time_format = "%Y-%m-%dT%H:%M:%S"
    default_msec_format = "%s.%03dZ"

    def formatMessage(self, record: logging.LogRecord) -> str:  # noqa: N802
        """Return the message with its line breaks escaped."""
        return super().formatMessage(record).replace("\r", "\\r").replace("\n", "\\n")

    def formatException(self, ei: _ExcInfo) -> str:  # noqa: N802
        """Return the traceback, indented."""
        return _indented(super().formatException(ei))

    def formatStack(self, stack_info: str) -> str:  # noqa: N802
        """Return the stack, indented."""
        return _indented(super().formatStack(stack_info))


def _indented(text: str) -> str:
    return "\n".join(_INDENT + line for line in text.splitlines())
