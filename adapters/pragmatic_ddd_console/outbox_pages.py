"""The pages that read the outbox: overview, waiting work and chain."""

import datetime as dt
from collections.abc import Sequence
from typing import Any

import attrs
from starlette.responses import Response

from pragmatic_ddd.ports import OutboxMode
from pragmatic_ddd.ports.message_headers import MAX_HEADER_LENGTH
from pragmatic_ddd_app import Application
from pragmatic_ddd_app.status_problems import find_problems
from pragmatic_ddd_console.charts import latency_chart, throughput_chart
from pragmatic_ddd_console.permissions import if_permitted
from pragmatic_ddd_console.rendering import Routes, Visit, bad_request
from pragmatic_ddd_console.subscriber_pages import SubscriberPages
from pragmatic_ddd_console.workers import Workers
from pragmatic_ddd_sqlalchemy.deliveries.selection import SubscriberSql
from pragmatic_ddd_sqlalchemy.operations import (
    ActivityInterval,
    OutboxOperations,
    SubscriberStatus,
    TimerOperations,
)
from pragmatic_ddd_sqlalchemy.operations.activity import handled_activity
from pragmatic_ddd_sqlalchemy.operations.gaps import TopicGap, recorded_gaps
from pragmatic_ddd_sqlalchemy.operations.history.correlation import find_chain
from pragmatic_ddd_sqlalchemy.operations.status import recorded_destination

_WINDOWS = {
    "5min": dt.timedelta(minutes=5),
    "15min": dt.timedelta(minutes=15),
    "1h": dt.timedelta(hours=1),
    "6h": dt.timedelta(hours=6),
    "24h": dt.timedelta(hours=24),
}
_MAX_BLOCKED = 200
_MAX_BLOCKED_PER_SUBSCRIBER = 20


@attrs.frozen
class OutboxPages:
    """The pages of one outbox. The first two also show the subscribers."""

    operations: OutboxOperations
    workers: Workers
    subscribers: SubscriberPages
    timers: TimerOperations | None
    app: Application[Any] | None

    def routes(self) -> Routes:
        """Return the pages by method and path."""
        return {
            ("GET", "/"): self.workers.page(self._overview),
            ("GET", "/blocked"): self.workers.page(self._blocked),
            ("GET", "/chain"): self.workers.page(self._chain),
        }

    def _overview(self, visit: Visit) -> Response:
        window = visit.choice("window", _WINDOWS) or "15min"
        status = self.operations.status(limit=5)
        subscribers = self.subscribers.readable(1, lists_blocked=False)
        timers = None if self.timers is None else if_permitted(self.timers.backlog)
        destination = None
        if self.app is not None and recorded_destination(self.app.store) is not None:
            destination = self.app.internals.compare_destination()
        problems = find_problems(
            status, subscribers or (), timers, gaps=self._gaps(), destination=destination
        )
        dead_letters = self.operations.dead_letters(limit=1) if status.failed else []
        shows_sent = visit.choice("chart", ["sent"]) is not None
        intervals = self._activity(_WINDOWS[window], [] if shows_sent else subscribers or [])
        return visit.render(
            "overview",
            status=status,
            subscribers=subscribers,
            verb="handled" if subscribers and not shows_sent else "sent",
            problems=problems,
            has_consumer=self.app is not None and self.app.internals.has_consumer(),
            oldest_dead_letter=next(iter(dead_letters), None),
            uses_cdc=self.operations.store.mode is not OutboxMode.RELAY,
            intervals=intervals,
            throughput=throughput_chart(intervals),
            latency=latency_chart(intervals),
            window=window,
            windows=_WINDOWS,
        )

    def _gaps(self) -> list[TopicGap]:
        operations = self.subscribers.operations
        if operations is None:
            return []
        return if_permitted(lambda: recorded_gaps(operations, needs_table=False)) or []

    def _activity(
        self, window: dt.timedelta, subscribers: Sequence[SubscriberStatus]
    ) -> tuple[ActivityInterval, ...]:
        """Return what these subscribers have handled or, without any, what the outbox has sent."""
        operations = self.subscribers.operations
        if operations is None or not subscribers:
            return self.operations.activity(window)
        tables = operations.tables
        selected = [SubscriberSql(tables, status.group, status.name) for status in subscribers]
        return handled_activity(operations.store, selected, window)

    def _blocked(self, visit: Visit) -> Response:
        status = self.operations.status(limit=_MAX_BLOCKED)
        subscribers = self.subscribers.readable(_MAX_BLOCKED_PER_SUBSCRIBER) or []
        return visit.render("blocked", status=status, subscribers=subscribers)

    def _chain(self, visit: Visit) -> Response:
        any_id, until_id = visit.query("id"), visit.number("until_id")
        if not any_id:
            return visit.render("chain", chain=None)
        store, subscribers = self.operations.store, self.subscribers.operations
        if len(any_id) > MAX_HEADER_LENGTH:
            raise bad_request(f"id must have at most {MAX_HEADER_LENGTH:,} characters")
        whole = if_permitted(lambda: find_chain(store, subscribers, any_id, until_id=until_id))
        chain = whole or find_chain(store, None, any_id, until_id=until_id)
        return visit.render("chain", chain=chain, is_denied=whole is None)
