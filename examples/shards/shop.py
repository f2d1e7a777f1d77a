"""The sharded service. Every shard runs this code, with its own database."""

import datetime as dt
import os

import sqlalchemy as sa
from sqlalchemy import orm

from examples.shards import settings
from pragmatic_ddd import AggregateRoot, DomainEvent, IUnitOfWork
from pragmatic_ddd_app import Application, Router, UtcInstantType, Versioned


class ItemAdded(DomainEvent, name="shop.cart.item-added"):
    item: str


class CartAbandoned(DomainEvent, name="shop.cart.abandoned"):
    pass


class Base(orm.DeclarativeBase):
    pass


class Cart(Base, Versioned, AggregateRoot, name="shop.cart"):
    __tablename__ = "carts"
    id: orm.Mapped[str] = orm.mapped_column(sa.String(40), primary_key=True)
    item_count: orm.Mapped[int]
    # The row keeps the timer's due time, so that another shard can set the timer again.
    remind_at: orm.Mapped[dt.datetime | None] = orm.mapped_column(UtcInstantType)

    def add_item(self, item: str) -> None:
        self.item_count += 1
        self.collect_event(ItemAdded(aggregate_id=self.id, item=item))

    def schedule_reminder(self) -> None:
        if self.remind_at is not None:
            abandoned = CartAbandoned(aggregate_id=self.id)
            self.schedule_event(abandoned, name="reminder", at=self.remind_at)


reservations = sa.Table(
    "reservations",
    Base.metadata,
    sa.Column("cart_id", sa.String(40), primary_key=True),
    sa.Column("position", sa.Integer, primary_key=True),
    sa.Column("item", sa.String(40), nullable=False),
)


def open_cart(cart_id: str, work: IUnitOfWork) -> None:
    tomorrow = dt.datetime.now(dt.UTC) + dt.timedelta(days=1)
    cart = Cart(id=cart_id, item_count=0, remind_at=tomorrow)
    cart.schedule_reminder()
    work.add(cart)


def add_item(cart_id: str, item: str, work: IUnitOfWork) -> None:
    work.get(Cart, cart_id).add_item(item)


router = Router()


@router.subscriber("reservations")
def reserve(event: ItemAdded, session: orm.Session) -> None:
    earlier = sa.select(sa.func.count()).where(reservations.c.cart_id == event.aggregate_id)
    position = session.execute(earlier).scalar_one() + 1
    row = {"cart_id": event.aggregate_id, "item": event.item, "position": position}
    session.execute(reservations.insert(), row)


@router.subscriber("reminders")
def remind(event: CartAbandoned, work: IUnitOfWork) -> None:
    work.get(Cart, event.aggregate_id).remind_at = None
    print("reminder for", event.aggregate_id)


def create_shard(shard: str) -> Application[sa.Engine]:
    """Create a shard's application. It only writes, until `pragmatic-ddd run` makes it a worker."""
    return Application.service(
        settings.SHOP,
        sa.create_engine(settings.SHARD_URLS[shard], pool_pre_ping=True),
        metadata=Base.metadata,
        events=[ItemAdded, CartAbandoned],
        routers=[router],
        broker=settings.BROKER_URL,
        topic=settings.SHOP,
        roles="write",
    )


def create_app() -> Application[sa.Engine]:
    """Create the application of the shard that SHARD names, for the command line."""
    return create_shard(os.environ["SHARD"])
