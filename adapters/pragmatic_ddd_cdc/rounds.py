"""What the ``relay`` role does for a running connector: confirm its rows, and keep it moving."""

import contextlib

import attrs

from pragmatic_ddd._loggers import get_logger
from pragmatic_ddd.application.outbox.sending.own_work import IOwnWork
from pragmatic_ddd.ports import IEventMetrics
from pragmatic_ddd_cdc.confirmation import Confirmations
from pragmatic_ddd_cdc.dropped_rows import DroppedRows
from pragmatic_ddd_cdc.errors import CdcError
from pragmatic_ddd_cdc.heartbeat import RowHeartbeat
from pragmatic_ddd_cdc.properties import heartbeat_topic
from pragmatic_ddd_cdc.read_back import ReadBack, Routes
from pragmatic_ddd_cdc.rest_api import ConnectApi
from pragmatic_ddd_cdc.stalls import StallTimer, reconnects_itself, stall_seconds
from pragmatic_ddd_cdc.topic_reader import Offsets, TopicReader
from pragmatic_ddd_cdc.transaction_log import ITransactionLog, LogState
from pragmatic_ddd_cdc.transforms import published_names, routes_heartbeats
from pragmatic_ddd_sqlalchemy import SqlAlchemyOutboxStore

_logger = get_logger(__name__)


@attrs.define(eq=False, slots=False)
class Rounds:
    """The state that one process keeps between rounds. Not thread-safe."""

    store: SqlAlchemyOutboxStore
    api: ConnectApi
    reader: TopicReader
    metrics: IEventMetrics

    def __attrs_post_init__(self) -> None:
        self._confirmations = Confirmations(self.store.cdc)
        self._read_back = ReadBack(self.store.cdc, self.reader, self.metrics)
        self._heartbeat = RowHeartbeat(self.store)
        self._stall = StallTimer()

    def run(
        self,
        *,
        log: ITransactionLog,
        state: LogState,
        sent: int | None,
        is_past_snapshot: bool,
        routes: Routes,
        own_work: IOwnWork | None,
    ) -> int:
        """Run one round, and return the number of confirmed rows.

        Args:
            log: The database's log.
            state: Its state, read after ``sent``.
            sent: The connector's committed position, if it has one.
            is_past_snapshot: Whether it has committed an offset after its snapshot. That of
                another server, as after a failover, is not a position.
            routes: Its properties.
            own_work: Stores the deliveries of an application.
        """
        # A failover during the round must not confirm new rows that reuse the ids read so far.
        rows = self.store.cdc.pinned_to(next(iter(state.identity), None))
        if own_work is not None:
            rows = rows.internals.storing_with(own_work)
        self._confirmations.rows = rows
        self._read_back.rows = rows
        properties = routes.actual

        def passed() -> list[int]:
            ids = self._confirmations.passed(state, sent)
            if own_work is None:
                return ids
            return DroppedRows(rows, own_work).remove_from(ids, published_names(properties))

        can_read = self.api.settings.read_back
        count = self._read_back.confirm(routes, passed) if can_read else rows.confirm(passed())
        first_waiting = self._confirmations.remember(log, state)
        if state.is_shared and not state.is_unread and routes_heartbeats(properties):
            self._heartbeat.beat(log.table, is_awaited=first_waiting is not None)
        # A snapshot sends no heartbeats, and may wait for a lock.
        if first_waiting is None or not is_past_snapshot or reconnects_itself(properties):
            self._stall.reset()
        else:
            heartbeats = self._heartbeats() if can_read else None
            seconds = stall_seconds(properties, sees_heartbeats=bool(heartbeats))
            if self._stall.needs_restart((sent, first_waiting, heartbeats), seconds):
                self._restart(seconds)
        return count

    def forget(self) -> None:
        """Start again, because what the offset has passed may no longer be valid."""
        self._confirmations.forget()
        self._read_back.forget()

    def _heartbeats(self) -> Offsets | None:
        with contextlib.suppress(CdcError):
            return self.reader.ends([heartbeat_topic(self.api.name)])
        return None

    def _restart(self, seconds: float) -> None:
        _logger.warning(
            "connector %s has made no progress for at least %.0f s although events are waiting: "
            "restarting its task",
            *(self.api.name, seconds),
        )
        self.api.restart_task()
