"""Logs why a part of the consumer cannot work, and keeps that for the health check."""

import logging
import math
import time

import attrs

from pragmatic_ddd._loggers import get_logger
from pragmatic_ddd_rocketmq.pull.session import RequestRejectedError

_logger = get_logger(__name__)

_REMINDER_SECONDS = 60.0


@attrs.define(eq=False)
class ErrorState:
    """The current error of a repeated action. One thread reports, and any thread reads.

    Attributes:
        group: The consumer group.
        action: What is attempted, as in "cannot <action>".
        error: The text of the last error, or an empty string after a success.
        is_denied: Whether that error is a denial of access.
    """

    group: str
    action: str
    error: str = attrs.field(default="", init=False)
    is_denied: bool = attrs.field(default=False, init=False)
    _logged_error: str = attrs.field(default="", init=False)
    _is_logged: bool = attrs.field(default=False, init=False)
    _log_at: float = attrs.field(default=-math.inf, init=False)

    def __str__(self) -> str:
        return f"consumer of {self.group} cannot {self.action}: {self.error}"

    def report(self, error: Exception) -> None:
        """Record an error. One that lasts or keeps returning is logged once a minute."""
        is_denied = isinstance(error, RequestRejectedError) and error.is_denied
        has_changed = not self._is_logged or is_denied != self.is_denied
        self.is_denied = is_denied
        self.error = str(error) or type(error).__name__
        if time.monotonic() >= self._log_at or (has_changed and self.error != self._logged_error):
            self._log_at = time.monotonic() + _REMINDER_SECONDS
            self._logged_error = self.error
            self._is_logged = True
            _logger.log(logging.ERROR if is_denied else logging.WARNING, "%s; retrying", str(self))

    def clear(self) -> None:
        """Record a success."""
        self.error = ""
        self.is_denied = False
        if self._is_logged:
            self._is_logged = False
            _logger.info("consumer of %s can now %s", self.group, self.action)
