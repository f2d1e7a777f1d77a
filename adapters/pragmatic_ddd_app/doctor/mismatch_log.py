"""Warns of stored work that differs from the code, at the start and while a process runs."""

import datetime as dt
import logging
from collections.abc import Collection

from pragmatic_ddd._loggers import get_logger
from pragmatic_ddd._misuse import MisuseLog
from pragmatic_ddd.application.background.periodic import PeriodicTask
from pragmatic_ddd.errors import PragmaticError
from pragmatic_ddd_app.administration import Administration
from pragmatic_ddd_app.doctor.comparison import Mismatch, StoredWorkComparison
from pragmatic_ddd_app.registry.subscriptions import Subscriptions
from pragmatic_ddd_app.wiring.outbox import Wiring

_logger = get_logger(__name__)
_misuse = MisuseLog(__name__)

_INTERVAL = dt.timedelta(seconds=30)


class MismatchLog:
    """Logs each mismatch once, and again if it returns.

    Attributes:
        task: Repeats the comparison, because another release can start and stop at any time.
    """

    def __init__(
        self, wiring: Wiring, subscriptions: Subscriptions, roles: Collection[str]
    ) -> None:
        self._comparison = StoredWorkComparison(
            Administration(wiring, subscriptions), roles, counts_deliveries=False
        )
        self._reported: set[str] = set()
        self.task = PeriodicTask(self._report_changes, self._report_error, first_delay=_INTERVAL)

    def report_at_start(self) -> None:
        """Call it before the subscribers are registered, which hides that the group is new."""
        try:
            mismatches = self._comparison.read()
        except PragmaticError as error:
            self._report_error(error)
            return
        for mismatch in mismatches:
            if not mismatch.is_fixed_by_start:
                self._report(mismatch)

    def _report_changes(self) -> dt.timedelta:
        comparison = self._comparison
        mismatches = comparison.read(comparison.subscribers, comparison.timers)
        # During a rolling deploy, the next release serves what it has added.
        unserved = [mismatch for mismatch in mismatches if not mismatch.is_served]
        self._reported &= {mismatch.problem for mismatch in unserved}
        for mismatch in unserved:
            self._report(mismatch)
        return _INTERVAL

    def _report(self, mismatch: Mismatch) -> None:
        if mismatch.problem not in self._reported:
            self._reported.add(mismatch.problem)
            _misuse.always("stored-work-mismatch").warn("%s", mismatch)

    def _report_error(self, error: BaseException) -> dt.timedelta:
        # The other parts of the process report an outage.
        level = logging.DEBUG if isinstance(error, PragmaticError) else logging.WARNING
        _logger.log(level, "could not compare the code with the stored work: %r", error)
        return _INTERVAL
