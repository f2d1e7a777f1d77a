"""Fills a cart, moves it from shard a to shard b, and prints what analytics has recorded."""

import sqlalchemy as sa

from examples.shards import analytics
from examples.shards.moving import move_cart, wait_until_handled
from examples.shards.shop import add_item, create_shard, open_cart
from pragmatic_ddd import uuid7_text


def main() -> None:
    cart_id = uuid7_text()
    consumer = analytics.create_app()
    with create_shard("a") as old, create_shard("b") as new, consumer:
        old.execute(open_cart, cart_id)
        old.execute(add_item, cart_id, "teapot")
        move_cart(cart_id, old, new, [consumer])
        new.execute(add_item, cart_id, "kettle")
        wait_until_handled(cart_id, new, [consumer])

    columns = analytics.activity.c
    actions = sa.select(columns.action).where(columns.cart_id == cart_id).order_by(columns.id)
    with consumer.engine.connect() as connection:
        print(*connection.scalars(actions), sep="\n")
    for app in (old, new, consumer):
        app.engine.dispose()


if __name__ == "__main__":
    main()
