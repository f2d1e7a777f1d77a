"""Adapts the fixes in the output to the command line, so that they work as printed."""

import re
import shlex

from pragmatic_ddd._fixes import HasFix

_COMMAND = re.compile(r"(`pragmatic-ddd (?![^`]*--app)[^`]+)`")


def with_target(text: str, app: str | None, database: str | None = None) -> str:
    """Add the caller's ``--app`` or ``--database`` to each command in a text."""
    # The URL is not repeated, because it may contain a password.
    option = f" --app {shlex.quote(app)}" if app else " --database URL" if database else ""
    return _COMMAND.sub(lambda found: f"{found[1]}{option}`", text)


def with_command_line_fix(text: str, error: BaseException) -> str:
    """Replace an error's fix for Python code in its text, which may quote the error's causes."""
    seen: set[int] = set()
    cause: BaseException | None = error
    while cause is not None and id(cause) not in seen:
        seen.add(id(cause))
        if isinstance(cause, HasFix) and cause.fix and cause.command_line_fix is not None:
            # An empty replacement leaves the separator before it.
            text = text.replace(cause.fix, cause.command_line_fix).rstrip("; ")
        cause = cause.__cause__ or cause.__context__
    return text
