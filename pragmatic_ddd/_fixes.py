"""The attributes with which an error names its fix."""

from typing import Self


class HasFix:
    """Lets an error name the advice in its message, so that no caller has to parse the message.

    Attributes:
        fix: The end of the message, which says what to do, if the error names it.
        command_line_fix: What the command line says instead, if ``fix`` names Python code.
    """

    fix: str | None = None
    command_line_fix: str | None = None

    def with_fix(self, fix: str, *, command_line: str | None = None) -> Self:
        """Set the attributes, and return this error. Its message stays the same."""
        self.fix = fix
        self.command_line_fix = command_line
        return self
