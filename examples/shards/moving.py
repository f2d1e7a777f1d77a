"""Moves a cart to another shard. Stop the cart's writes first, and reroute them afterwards."""

import time
from collections.abc import Sequence

import sqlalchemy as sa
from sqlalchemy import orm

from examples.shards.shop import Base, Cart, reservations
from pragmatic_ddd import IUnitOfWork
from pragmatic_ddd_app import Application

App = Application[sa.Engine]
CART_KEYS = (Base.metadata.tables["carts"].c.id, reservations.c.cart_id)
FINISHED = {"DONE", "SKIPPED"}
TIMEOUT_SECONDS = 120


def move_cart(cart_id: str, old: App, new: App, consumers: Sequence[App]) -> None:
    old.execute(cancel_reminder, cart_id)
    wait_until_handled(cart_id, old, [old, *consumers])
    new.execute(copy_cart, cart_id, old.engine)
    old.execute(delete_cart, cart_id)


def cancel_reminder(cart_id: str, work: IUnitOfWork) -> None:
    work.get(Cart, cart_id).cancel_scheduled_event("reminder")


def wait_until_handled(cart_id: str, old: App, services: Sequence[App]) -> None:
    """Wait until each service has handled the cart's events. Here, all subscribe to all of them."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while True:
        # An event that is still on the broker is absent from a service's history, so compare ids.
        # Read the stored ones last, because a handler can raise another event.
        handled = set.intersection(*(handled_ids(cart_id, service) for service in services))
        missing = stored_ids(cart_id, old) - handled
        if not missing:
            return
        if time.monotonic() > deadline:
            raise TimeoutError(f"not every service has handled the events {sorted(missing)}")
        time.sleep(0.2)


def stored_ids(cart_id: str, shard: App) -> set[str]:
    timeline = shard.history.timeline("shop.cart", cart_id, limit=10_000)
    return {event.message_id for event in timeline.events}


def handled_ids(cart_id: str, service: App) -> set[str]:
    timeline = service.history.timeline("shop.cart", cart_id, limit=10_000)
    return {
        event.message_id
        for event in timeline.events
        if event.deliveries and all(delivery.status in FINISHED for delivery in event.deliveries)
    }


def copy_cart(cart_id: str, source: sa.Engine, session: orm.Session) -> None:
    # Plain SQL keeps the version, which a new Cart object would reset to 1.
    with source.connect() as connection:
        for key in CART_KEYS:
            for row in connection.execute(sa.select(key.table).where(key == cart_id)).mappings():
                session.execute(sa.insert(key.table), dict(row))
    session.get_one(Cart, cart_id).schedule_reminder()


def delete_cart(cart_id: str, session: orm.Session) -> None:
    for key in reversed(CART_KEYS):
        session.execute(sa.delete(key.table).where(key == cart_id))
