"""The timeline of one id, or of one aggregate."""

import datetime as dt
from collections.abc import Callable

import attrs
from starlette.responses import Response

from pragmatic_ddd_console.rendering import Routes, Visit, checking_input
from pragmatic_ddd_console.workers import Workers
from pragmatic_ddd_sqlalchemy.operations import HistoryOperations
from pragmatic_ddd_sqlalchemy.operations.history.id_search import PARTIAL_SEARCH


@attrs.frozen
class HistoryPage:
    """Shows a timeline. Without ``has_subscribers``, the console shows only an outbox."""

    operations: HistoryOperations
    now: Callable[[], dt.datetime]
    workers: Workers
    has_subscribers: bool = attrs.field(kw_only=True)

    def routes(self) -> Routes:
        """Return the page by method and path."""
        return {("GET", "/history"): self.workers.page(self._timeline)}

    def _timeline(self, visit: Visit) -> Response:
        if not (aggregate_id := visit.query("aggregate_id")):
            return visit.render("history", timeline=None)
        with checking_input():
            timeline = self.operations.timeline(
                visit.query("aggregate_type").strip() or None,
                aggregate_id,
                offset=visit.number("offset") or 0,
                only_outbox=not self.has_subscribers,
            )
        return visit.render(
            "history",
            timeline=timeline,
            now=self.now(),
            own_group=self.operations.group,
            partial_note=PARTIAL_SEARCH,
        )
