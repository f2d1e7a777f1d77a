"""One page for everything that has failed. It does not connect to the broker."""

from typing import Any

import attrs
from starlette.responses import Response

from pragmatic_ddd_app import Application
from pragmatic_ddd_console.permissions import if_permitted
from pragmatic_ddd_console.rendering import Routes, Visit
from pragmatic_ddd_console.subscriber_pages import SubscriberPages
from pragmatic_ddd_console.workers import Workers
from pragmatic_ddd_sqlalchemy.operations import (
    OutboxOperations,
    TimerEntry,
    TimerFilter,
    TimerOperations,
)

_MAX_ROWS = 20
_MAX_OVERDUE_TIMERS = 200


@attrs.frozen
class FailedPage:
    """Shows the dead letters of the outbox and of each subscriber, and the timers with an error."""

    app: Application[Any] | None
    outbox: OutboxOperations
    subscribers: SubscriberPages
    timers: TimerOperations | None
    workers: Workers

    def routes(self) -> Routes:
        """Return the page by method and path."""
        page = self.workers.page(self._page)
        return {("GET", "/failed"): page, ("GET", "/dead-letters/subscribers"): page}

    def _page(self, visit: Visit) -> Response:
        return visit.render(
            "failed",
            outbox=self.outbox.status(limit=_MAX_ROWS),
            subscribers=self.subscribers.readable(_MAX_ROWS),
            timers=(if_permitted(self._failing_timers) or [])[:_MAX_ROWS],
            has_broker=self._has_broker_queue(),
            now=self.outbox.database_time(),
        )

    def _has_broker_queue(self) -> bool:
        app = self.app
        return app is not None and app.internals.has_consumer() and app.dead_letters is not None

    def _failing_timers(self) -> list[TimerEntry]:
        if self.timers is None:
            return []
        overdue = self.timers.search(TimerFilter(overdue=True), limit=_MAX_OVERDUE_TIMERS)
        return [timer for timer in overdue.entries if timer.last_error]
