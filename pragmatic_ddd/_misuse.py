"""Warnings about a mistake in the user's code, mapping, settings or deployment.

Users filter by their codes, so a code never changes. warning_codes.toml describes them all.
"""

import copy
import math
import time
from collections.abc import Hashable, Mapping
from typing import NamedTuple, Self

from pragmatic_ddd._loggers import get_logger

_MAX_SUBJECTS = 10_000  # a subject can come from a message


class MisuseLog:
    """Thread-safe. ``once`` is per process for a module's log, and per owner for a scoped one."""

    def __init__(self, module: str) -> None:
        self.logger = get_logger(module)
        self.logged_at: dict[Hashable, list[float]] = {}

    def scoped(self, scope: Self | None = None) -> Self:
        """Return a log with the same logger, and an empty memory or that of ``scope``."""
        log = copy.copy(self)
        log.logged_at = scope.logged_at if scope else {}
        return log

    def always(self, code: str) -> Report:
        """Return a report that is logged each time."""
        return self.once(code, "any", every=0)

    def once(self, code: str, *subject: Hashable, every: float = math.inf) -> Report:
        """Return a report that is logged once in ``every`` seconds per subject, or else text."""
        return Report(self, code, subject, every)

    def has_logged(self, code: str, *subject: Hashable) -> bool:
        """Return whether this subject was logged, so that a costly check can be skipped."""
        return (code, subject) in self.logged_at


class Report(NamedTuple):
    """A misuse, and the rule for its repetitions."""

    log: MisuseLog
    code: str
    subject: tuple[Hashable, ...]
    every: float

    def warn(self, text: str, *values: object, extra: Mapping[str, object] | None = None) -> None:
        """Log it as ``Logger.warning`` does, unless it is a repetition."""
        if len(self.log.logged_at) > _MAX_SUBJECTS:
            self.log.logged_at.clear()
        subject = self.subject or (text % values if values else text)
        # Of two threads, only one gets its own list back. A lock could be held across a fork.
        now = [time.monotonic()]
        last = self.log.logged_at.setdefault((self.code, subject), now)
        if last is now or abs(now[0] - last[0]) >= self.every:  # another thread's may be later
            last[0] = now[0]
            fields = {**(extra or {}), "pragmatic_ddd_code": self.code}
            self.log.logger.warning(text, *values, extra=fields, stacklevel=2)
