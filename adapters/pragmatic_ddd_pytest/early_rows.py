"""Reports an event or a timer that a test stored before it created its tester.

The tables cannot tell such a row from those of other tests and processes, which the tester ignores
on purpose. So only the application's latest inserts are checked, and most tests need no query.
"""

import sqlalchemy as sa

from pragmatic_ddd._loggers import get_logger
from pragmatic_ddd._misuse import MisuseLog
from pragmatic_ddd.ports import OutboxStatus
from pragmatic_ddd_app.wiring.outbox import Wiring
from pragmatic_ddd_pytest.rows import RecordedRows
from pragmatic_ddd_sqlalchemy.store.latest_insert import LatestInsert

_logger = get_logger(__name__)
_misuse = MisuseLog(__name__)


class EarlyRows:
    """The rows that one tester has missed."""

    def __init__(self, wiring: Wiring, rows: RecordedRows) -> None:
        self._wiring = wiring
        self._rows = rows
        self._candidates: list[tuple[sa.Table, sa.ColumnElement[bool]]] = []

    def note_since(self, test_started_at: float) -> None:
        """Note the test's inserts so far. The argument is a value of ``time.perf_counter()``."""
        store = self._wiring.store
        is_unsent = store.table.c.status.in_(
            [OutboxStatus.PENDING.value, OutboxStatus.PROCESSING.value]
        )
        timers = self._wiring.timers
        timer_table = timers.tables.timers
        sources: list[tuple[LatestInsert | None, sa.Table, sa.ColumnElement[bool]]] = [
            (store.internals.latest_insert, store.table, is_unsent),
            (timers._latest_insert, timer_table, timer_table.c.fire_at.is_not(None)),  # noqa: SLF001
        ]
        self._candidates = [
            (table, is_waiting & (table.c.message_id == insert.message_id))
            for insert, table, is_waiting in sources
            if insert is not None and insert.at >= test_started_at
        ]

    def report(self) -> None:
        """Log one warning if a noted row is still waiting. Later calls do nothing."""
        candidates = self._candidates
        self._candidates = []
        for table, condition in candidates:
            if (event_type := self._event_type(table, condition)) is not None:
                # A Python warning would fail a passing suite that runs with -W error.
                _misuse.always("tester-created-late").warn(
                    "the tester ignores the events, jobs and timers that this test stored before "
                    "it called outbox_tester(app), such as %s: call it first, and make the "
                    "fixtures that store them depend on the tester's fixture",
                    event_type,
                )
                return

    def _event_type(self, table: sa.Table, condition: sa.ColumnElement[bool]) -> str | None:
        query = sa.select(table.c.event_type).where(condition)
        try:
            with self._rows.transaction(self._wiring.engine) as connection:
                event_type: str | None = connection.scalar(query)
        except sa.exc.DBAPIError as error:
            _logger.debug("no row to report, if the table was dropped: %s", error)
            return None
        return event_type
