"""Warns a process with a broker that a process without one is still sending from its outbox.

The other process stores events directly for the subscribers, so they overtake those on the broker.
A recent heartbeat does not prove that it runs, because it may have stopped a moment ago, as the
manual asks. Only the receipts of the sent rows do.
"""

import datetime as dt
import logging
import time

import sqlalchemy as sa

from pragmatic_ddd._misuse import MisuseLog
from pragmatic_ddd.application.periodic import Job
from pragmatic_ddd.ports import OutboxStatus
from pragmatic_ddd.ports.outbox_claim import STORED_RECEIPT
from pragmatic_ddd_app.wiring.outbox import Wiring
from pragmatic_ddd_sqlalchemy.operations.subscriber_status import SERVED_WITHIN
from pragmatic_ddd_sqlalchemy.rows import utc
from pragmatic_ddd_sqlalchemy.statements.table_sql import database_time

_logger = logging.getLogger(__name__)
_misuse = MisuseLog(__name__)

_SAMPLED_ROWS = 100
# An earlier use of the broker belongs to a deploy that was rolled back.
_DEPLOY_TIME = dt.timedelta(minutes=5)
_FIRST_DELAY = dt.timedelta(seconds=1)
_IDLE_DELAY = dt.timedelta(days=1)


class BrokerSwitchWatch:
    """Watches the latest sent rows, if a process without a broker may be running at the start.

    Attributes:
        job: Repeats the check, less often the longer this process has run.
    """

    def __init__(self, wiring: Wiring, subscriptions: sa.Table) -> None:
        self._wiring = wiring
        self._subscriptions = subscriptions
        self._switched_at: dt.datetime | None = None  # in database time; set only while it watches
        self._created = time.monotonic()
        self.job = Job(self._check_again, self._report_error, first_delay=_FIRST_DELAY)

    def check_at_start(self) -> None:
        """Call it before the subscribers are registered, which counts as a heartbeat."""
        self.job.run_if_due(self._begin)

    def _begin(self) -> dt.timedelta:
        self._wiring.limited_store().inspect(self._watch_if_needed)
        return _FIRST_DELAY

    def _watch_if_needed(self, connection: sa.Connection) -> None:
        now = database_time(connection, self._subscriptions)
        served_at = connection.scalar(sa.select(sa.func.max(self._subscriptions.c.served_at)))
        if served_at is None or now - utc(served_at) >= SERVED_WITHIN:
            return
        direct, to_broker = self._latest_sends(connection, now)
        if direct or not to_broker:
            self._switched_at = min([now, *(at for at in to_broker if now - at < _DEPLOY_TIME)])
            self._warn_of_later(direct)

    def _check_again(self) -> dt.timedelta:
        if self._switched_at is None:
            return _IDLE_DELAY
        self._wiring.limited_store().inspect(self._compare)
        return self._delay()

    def _compare(self, connection: sa.Connection) -> None:
        direct, _ = self._latest_sends(connection, database_time(connection, self._subscriptions))
        self._warn_of_later(direct)

    def _latest_sends(
        self, connection: sa.Connection, now: dt.datetime
    ) -> tuple[list[dt.datetime], list[dt.datetime]]:
        """Return when the latest rows were sent without the broker, and when with it."""
        outbox = self._wiring.store.table.c
        query = sa.select(outbox.sent_at, outbox.status, outbox.receipt)
        # Rows that wait for a connector have a time in the future.
        query = query.where(outbox.sent_at <= now).order_by(outbox.sent_at.desc())
        direct: list[dt.datetime] = []
        to_broker: list[dt.datetime] = []
        for row in connection.execute(query.limit(_SAMPLED_ROWS)):
            if row.status == OutboxStatus.SENT.value:
                times = direct if row.receipt == STORED_RECEIPT else to_broker
                times.append(utc(row.sent_at))
        return direct, to_broker

    def _warn_of_later(self, direct: list[dt.datetime]) -> None:
        if self._switched_at is None or not direct or max(direct) <= self._switched_at:
            return
        self._switched_at = None
        _misuse.always("mixed-releases").warn(
            "a process without a broker is still sending events from %s. It passes them directly "
            "to the subscribers, so they can overtake events on the broker and run out of order: "
            "stop the processes of the release without a broker that run subscribers",
            self._wiring.store.table.fullname,
        )

    def _delay(self) -> dt.timedelta:
        uptime = dt.timedelta(seconds=time.monotonic() - self._created)
        return max(_FIRST_DELAY, uptime / 10)

    def _report_error(self, error: BaseException) -> dt.timedelta:
        # The other parts of the process report an outage, and a writer may lack the grants.
        _logger.debug("could not look for a process without a broker: %r", error)
        return self._delay()
