"""Formats errors and log records so that each takes one line of a process's output."""

import logging
from collections.abc import Iterator
from types import TracebackType

from pragmatic_ddd._redaction import redacted_text
from pragmatic_ddd.errors import PragmaticError

_MAX_LINE_LENGTH = 1000
_MEMBERS_LENGTH = 850  # leaves room in a line for the group's own text
_MIN_MEMBER_LENGTH = 100
_INDENT = "    "

_ExcInfo = tuple[type[BaseException], BaseException, TracebackType | None] | tuple[None, None, None]


def describe_error(error: BaseException) -> str:
    """Format an error as one line, prefixed with its class unless it is a ``PragmaticError``."""
    name = type(error).__name__
    text = error_text(error)
    if not isinstance(error, PragmaticError):
        text = f"{name}: {text}"
    return one_line(text) or name


def error_text(error: BaseException | None) -> str:
    """Return an error's text without secrets. That of a group also lists its members."""
    if error is None:
        return str(error)
    text = redacted_text(str(error), error)
    if not isinstance(error, BaseExceptionGroup):
        return text
    members = dict.fromkeys(map(_describe_member, _leaves(error)))
    # One long error must not push the others out of the line.
    share = max(_MEMBERS_LENGTH // len(members), _MIN_MEMBER_LENGTH)
    listed = "; ".join(one_line(member, share) for member in members)
    return f"{text}: {one_line(listed)}"


def one_line(text: str, max_length: int = _MAX_LINE_LENGTH) -> str:
    """Collapse text to one line and truncate it to a readable length."""
    line = " ".join(text.split())
    return line if len(line) <= max_length else f"{line[: max_length - 1]}…"


class OneLineFormatter(logging.Formatter):
    """Writes each record on one line, and a traceback indented below it.

    This keeps the text of a message or an error from being mistaken for another record.
    """

    default_time_format = "%Y-%m-%dT%H:%M:%S"
    default_msec_format = "%s.%03dZ"

    def formatMessage(self, record: logging.LogRecord) -> str:  # noqa: N802
        """Return the message with its line breaks escaped, and with a warning's code."""
        line = super().formatMessage(record)
        code = getattr(record, "pragmatic_ddd_code", None)
        if code is not None:
            line = f"{line} [{code}]"
        return line.replace("\r", "\\r").replace("\n", "\\n")

    def formatException(self, ei: _ExcInfo) -> str:  # noqa: N802
        """Return the traceback, indented."""
        return _indented(super().formatException(ei))

    def formatStack(self, stack_info: str) -> str:  # noqa: N802
        """Return the stack, indented."""
        return _indented(super().formatStack(stack_info))


def _leaves(group: BaseExceptionGroup[BaseException]) -> Iterator[BaseException]:
    """Yield the errors in a group and in its nested groups, in their order."""
    pending: list[BaseException] = [group]
    while pending:
        error = pending.pop()
        if isinstance(error, BaseExceptionGroup):
            pending += reversed(error.exceptions)
        else:
            yield error


def _describe_member(error: BaseException) -> str:
    name = type(error).__name__
    try:
        return f"{name}: {error_text(error)}".removesuffix(": ")
    except Exception as failure:  # noqa: BLE001  # a broken __str__ must not hide the others
        return f"{name}, whose __str__ raised {type(failure).__name__}"


def _indented(text: str) -> str:
    return "\n".join(_INDENT + line for line in text.splitlines())
