"""The pages of subscribers. The query names the subscriber and its consumer group."""

import datetime as dt
import functools
from collections.abc import Callable
from http import HTTPStatus

import attrs
from starlette.exceptions import HTTPException
from starlette.responses import Response

from pragmatic_ddd._plain_text import short_repr
from pragmatic_ddd.errors import SubscriptionError
from pragmatic_ddd.ports.deliveries import DeliveryStatus
from pragmatic_ddd_console.dead_letters import DeadLetterPages, SubscriberSide, audit
from pragmatic_ddd_console.permissions import if_permitted
from pragmatic_ddd_console.rendering import Routes, Visit, bad_request
from pragmatic_ddd_console.workers import Workers
from pragmatic_ddd_sqlalchemy.deliveries.selection import BLOCKING
from pragmatic_ddd_sqlalchemy.operations import (
    DeliveryOperations,
    DeliveryPage,
    MessageFilter,
    SubscriberOperations,
    SubscriberStatus,
)
from pragmatic_ddd_sqlalchemy.operations.subscriber_status import subscriber_statuses

_MAX_AGGREGATES = 20
_TABS = {"errors": BLOCKING, **{status.lower(): (status,) for status in DeliveryStatus}, "all": ()}


@attrs.frozen
class SubscriberPages:
    """The pages of the subscribers. Without ``operations``, the console shows only an outbox."""

    operations: SubscriberOperations | None
    now: Callable[[], dt.datetime]
    workers: Workers

    def routes(self) -> Routes:
        """Return the pages by method and path."""
        path = f"/dead-letters/{SubscriberSide.name}"
        keys = ("GET", path), ("GET", f"{path}/confirm"), ("POST", f"{path}/confirm")
        return {
            ("GET", "/subscribers"): self.workers.page(self._list),
            ("GET", "/subscriber"): self.workers.page(self._subscriber),
            ("POST", "/subscriber"): self._pause_or_resume,
            ("GET", SubscriberSide.detail_path): self.workers.page(self._message),
            **{key: functools.partial(self._dead_letters, key) for key in keys},
        }

    def readable(self, limit: int, *, lists_blocked: bool = True) -> list[SubscriberStatus] | None:
        """Return the subscribers, or ``None`` if the user may not read their tables."""
        return if_permitted(lambda: self._statuses(limit, lists_blocked=lists_blocked))

    def named(self, group: str, name: str) -> DeliveryOperations:
        """Return the operations on one subscriber, or raise ``HTTPException``."""
        try:
            return self._of_group(group).named(name)
        except SubscriptionError as error:
            raise HTTPException(HTTPStatus.NOT_FOUND, str(error)) from None

    def _of_group(self, group: str) -> SubscriberOperations:
        # A service's console must not reach the other groups in a shared database.
        if self.operations is None or self.operations.group not in (None, group):
            raise HTTPException(
                HTTPStatus.NOT_FOUND, f"This console has no group {short_repr(group)}."
            )
        return attrs.evolve(self.operations, group=group)

    def _statuses(self, limit: int, *, lists_blocked: bool = True) -> list[SubscriberStatus]:
        if (operations := self.operations) is None:
            return []
        statuses = functools.partial(
            subscriber_statuses,
            operations.tables,
            operations.group,
            limit,
            slow_after=operations.slow_after,
            outbox=operations.store.table,
            lists_blocked=lists_blocked,
        )
        return operations.store.internals.transactions.read(
            lambda connection: list(statuses(connection))
        )

    def _list(self, visit: Visit) -> Response:
        return visit.render_form("subscribers", subscribers=self._statuses(5))

    def _subscriber(self, visit: Visit) -> Response:
        subscriber, tab = self._named(visit), visit.choice("status", _TABS) or "errors"
        where, after_id = visit.message_filter(), visit.number("after")
        queue = _queue(subscriber, where, after_id) if tab == "all" else None
        page = queue or subscriber.search(
            where, statuses=_TABS[tab], after_id=after_id, newest_first=True
        )
        for status in self._statuses(_MAX_AGGREGATES, lists_blocked=False):
            if (status.group, status.name) == (subscriber.group, subscriber.name):
                return visit.render_form(
                    "subscriber",
                    status=status,
                    page=page,
                    is_queue=queue is not None,
                    tab=tab,
                    tabs=_TABS,
                    now=self.now(),
                )
        raise HTTPException(HTTPStatus.NOT_FOUND, "This subscriber has been removed.")

    def _message(self, visit: Visit) -> Response:
        subscriber, message_id = self._named(visit), visit.query("id")
        if (detail := subscriber.message(message_id)) is None:
            problem = (
                f"This subscriber has no message {short_repr(message_id)}. It may have been purged."
            )
            raise HTTPException(HTTPStatus.NOT_FOUND, problem)
        return visit.render(
            "delivery", entry=detail.entry, timeline=detail.timeline, waits_for=detail.waits_for
        )

    async def _dead_letters(self, key: tuple[str, str], visit: Visit) -> Response:
        side = SubscriberSide(
            lambda: self._named(visit),
            self._of_group(visit.query("consumer_group")),
            self.now,
            # An outdated link to a dead letter must not skip an event that has been replayed since.
            only_failed=not visit.query("pending"),
        )
        return await DeadLetterPages(side, self.workers).routes()[key](visit)

    async def _pause_or_resume(self, visit: Visit) -> Response:
        action = visit.form.get("action", "")
        if action not in ("pause", "resume"):
            raise bad_request(f"action must be pause or resume, got {short_repr(action)}")

        def change() -> None:
            subscriber = self._named(visit)
            with audit(visit, action, SubscriberSide.name) as log:
                log("requested")
                (subscriber.pause if action == "pause" else subscriber.resume)()
                log("done")

        await self.workers.change(change)
        return visit.redirect("/subscriber")

    def _named(self, visit: Visit) -> DeliveryOperations:
        return self.named(visit.query("consumer_group"), visit.query("subscriber"))


def _queue(
    subscriber: DeliveryOperations, where: MessageFilter, after_id: int | None
) -> DeliveryPage | None:
    """Follow an aggregate's link without a scan. An unordered subscriber has no such queue."""
    aggregate_type, aggregate_id = where.aggregate_type, where.aggregate_id
    only_aggregate = MessageFilter(aggregate_type=aggregate_type, aggregate_id=aggregate_id)
    if aggregate_type is None or aggregate_id is None or where != only_aggregate:
        return None
    page = subscriber.queue_of(aggregate_type, aggregate_id, after_id=after_id)
    return page if page.entries else None
