"""All subscribers of an application, with the event loop and the inbox tables that they share."""

import asyncio
import datetime as dt
import functools
from collections.abc import Collection, Iterable, Sequence

import sqlalchemy as sa

from pragmatic_ddd.application.arguments import offers
from pragmatic_ddd.application.capabilities import IExpectsSubscribers
from pragmatic_ddd.ports import IEventManager, ISubscriberRegistry
from pragmatic_ddd_app.inbox_groups import InboxUse, inbox_uses
from pragmatic_ddd_app.retention import InboxConfig
from pragmatic_ddd_app.subscribers import HandlerContext, Subscription, subscribed_names
from pragmatic_ddd_app.wiring import Wiring
from pragmatic_ddd_local import InMemoryEventManager
from pragmatic_ddd_sqlalchemy import SqlAlchemyInbox, inbox_table, watermark_table
from pragmatic_ddd_sqlalchemy.connections.event_loops import LoopThread


class Subscriptions:
    """Collects subscribers, and registers them with the event manager of each start.

    Attributes:
        loop: The application's event loop. Without one, coroutines run on ``own_loop``.
    """

    def __init__(self, wiring: Wiring) -> None:
        self.declared: list[Subscription] = []
        self.loop: asyncio.AbstractEventLoop | None = None
        self.own_loop = LoopThread("subscribers-loop")
        self.inbox = InboxConfig.bind(wiring.settings)
        self.context = HandlerContext(
            sessions=wiring.sync_sessions,
            async_engine=wiring.async_engine,
            loop=lambda: self.loop or self.own_loop.loop,
            inbox_table=inbox_table(wiring.metadata),
            watermark_table=watermark_table(wiring.metadata),
            namespace=self.inbox.namespace,
            existing_rows=self.inbox.existing_rows,
        )
        self._messaging, self._traced = wiring.messaging, wiring.traced
        self._registered_with: IEventManager | None = None

    def add(self, new: Subscription) -> None:
        """Add a subscriber, or raise ``SubscriptionError``."""
        new.check(is_engine_async=self.context.async_engine is not None)
        trial = InMemoryEventManager(self._messaging.serializer)  # finds duplicates and cycles
        self._register([*self.declared, new], trial)
        self.declared.append(new)
        self.prepare(self._messaging.inspected, roles=())

    def prepare(self, manager: IEventManager, roles: Collection[str]) -> None:
        """Name the consumed events to an event manager, and register the roles' subscribers."""
        if offers(manager, IExpectsSubscribers):
            manager.expect_subscribers(subscribed_names(self.declared))
        # An event manager that was passed as an instance keeps those of a failed start.
        if "consume" in roles and manager is not self._registered_with:
            self._register(self.declared, self._traced(manager))
            self._registered_with = manager

    def run_by(self, roles: Collection[str]) -> Sequence[Subscription]:
        """Return the subscribers that a process with these roles runs."""
        return self.declared if "consume" in roles else ()

    def tables(self, roles: Collection[str]) -> list[sa.Table]:
        """Return the inbox tables that these roles need."""
        inboxes = [one.inbox for one in self.run_by(roles)]
        if "watermark" in inboxes:
            return [self.context.inbox_table, self.context.watermark_table]
        return [self.context.inbox_table] if True in inboxes else []

    def inbox_uses(self, roles: Collection[str]) -> list[InboxUse]:
        """Return the tables in which these roles record their consumer group."""
        return inbox_uses(self.run_by(roles), self.context, self._messaging.group)

    def topics(self, roles: Collection[str], *, published: bool) -> list[str]:
        """Return the topics that these roles consume, and optionally those of all events."""
        routes = [
            (event.event_type, to)
            for one in self.run_by(roles)
            for event in one.event_types
            for to in (None, one.name)
        ]
        routes += [(one.event_type, None) for one in self._messaging.events if published]
        return self._messaging.topics(routes)

    def purge_inbox(self, older_than: dt.timedelta) -> int:
        """Delete the old inbox rows of this namespace in batches, and return their number."""
        inbox = SqlAlchemyInbox(self.context.sessions, self.context.inbox_table)
        batch = functools.partial(
            inbox.purge, older_than=older_than, namespace=self.inbox.namespace
        )
        return sum(iter(batch, 0))

    def _register(self, subscriptions: Iterable[Subscription], to: ISubscriberRegistry) -> None:
        for subscription in subscriptions:
            subscription.register(to, self.context)
