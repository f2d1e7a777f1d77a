"""Decides when an application's processes wake each other with database notifications.

If ``outbox.notify`` is not set, a process uses them while it runs without one of the three roles,
or with a selection of subscribers. They are then optional: an unsupported driver or pool turns them
off, a process behind a pooler notifies without listening, and failures are logged at DEBUG.

If the setting is true, every process notifies, including the command line after a replay or a skip.
An unsupported driver or a ``StaticPool`` is then an error, and failures are warnings. A relay also
listens behind a pooler, which works only in session mode.
"""

import contextlib
from collections.abc import Collection, Iterator

import sqlalchemy as sa

from pragmatic_ddd.application.durable.scheduler import DeliveryScheduler
from pragmatic_ddd.ports import IConfigurationSource, OutboxMode
from pragmatic_ddd_sqlalchemy import SqlAlchemyOutboxStore
from pragmatic_ddd_sqlalchemy.store.listener import Listener


def allow_notifications(store: SqlAlchemyOutboxStore, settings: IConfigurationSource) -> None:
    """Give the application's own store a notifier that ``notifying`` can enable, if it may."""
    # Without a pool, every notification would open a connection.
    if settings.get("outbox.notify") is None and isinstance(store.engine.pool, sa.QueuePool):
        store.internals.allow_notifications()


@contextlib.contextmanager
def notifying(
    store: SqlAlchemyOutboxStore,
    roles: frozenset[str],
    excluded: Collection[str],
    scheduler: DeliveryScheduler,
) -> Iterator[None]:
    """Send and receive notifications for one start, if they are on. The relay listens by itself.

    Args:
        store: The application's store.
        roles: The roles of this start.
        excluded: The subscribers that it leaves to other workers.
        scheduler: Stores its deliveries.
    """
    notifier = store.internals.notifier
    is_divided = bool(excluded) or not roles >= {"write", "relay", "consume"}
    if notifier is None or store.mode is not OutboxMode.RELAY or not (store.notify or is_divided):
        yield
        return
    with contextlib.ExitStack() as stack:
        stack.enter_context(notifier.enabled())
        scheduler.wake_other_workers = notifier.request_for
        notifier.wake_subscribers = scheduler.wake_after_backoff
        if scheduler.has_subscribers and "relay" not in roles:
            # Optional even with outbox.notify, which lets such a process use a pooler.
            stack.enter_context(
                Listener(store.engine, store.table, notifier, lambda: None, is_optional=True)
            )
        yield
