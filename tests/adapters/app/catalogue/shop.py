"""An application with every kind of declaration. It is never started."""

import enum
import functools
from decimal import Decimal

import attrs
import sqlalchemy as sa
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from pragmatic_ddd import DomainEvent, Saga, handles, starts_with
from pragmatic_ddd.application.broadcast import BroadcastSubscriber, IntegrationEvent
from pragmatic_ddd_app import Application
from pragmatic_ddd_sqlalchemy import Versioned

ODD_NAME = '1. <b>"a/b"</b> ~`x` **y** #1; %%{z}%% $$ direction TB 订单'


class Size(enum.Enum):
    SMALL = "s"
    LARGE = "l"


@attrs.frozen
class Part:
    parts: "list[Part]"


@attrs.frozen
class Line:
    size: Size
    prices: dict[str, Decimal]


@attrs.frozen
class Card:
    last4: str


class Placed(DomainEvent, name="shop.placed", aliases=("shop.ordered",)):
    """An order was <i>placed</i>."""

    lines: list[Line]
    kit: Part
    gift: Card | Part | None = None
    position: tuple[float, int] = (0.0, 0)


class Overdue(DomainEvent, name="shop.overdue"): ...


class Closed(DomainEvent, name="shop.closed"): ...


class Paid(DomainEvent, name="bank.paid"): ...


class Rated(IntegrationEvent, name="reviews.rated"): ...


class Base(DeclarativeBase): ...


class Checkout(Base, Versioned, Saga, name="checkout"):
    """Collects the payment."""

    __tablename__ = "checkout"
    id: Mapped[str] = mapped_column(primary_key=True)

    @starts_with(lambda event: event.aggregate_id)
    def placed(self, event: Placed): ...

    @handles(lambda event: event.aggregate_id)
    def overdue(self, event: Overdue):
        """Cancels the order."""


def book(event):
    """Books the payment."""


def shop(broker="redis://127.0.0.1:63799", **options):
    names = {"topic": "shop", "group": "orders"} if broker else {}
    app = Application.service(
        "shop",
        sa.create_engine("sqlite:///missing/shop.db"),
        metadata=sa.MetaData(),
        events=[Placed, Overdue, Closed, Paid, Rated],
        broker=broker,
        **names | options,
    )
    app.saga(Checkout, topic={Overdue: None})
    app.recurring("nightly", "0 3 * * *", event=Closed)
    app.subscriber("book", event_type=Paid, topic=["bank", "cards"])(functools.partial(book))
    app.subscriber(ODD_NAME, event_type=Rated, topic="shop")(lambda _: None)
    app.subscriber("announce", event_type=Placed)(
        BroadcastSubscriber(
            messenger=app.messenger,
            topic="public",
            message_type="shop.placed",
            message_version=2,
            aggregate_type="shop.order",
            payload=lambda _: {},
        )
    )
    return app


class OpaqueSerializer:
    def serialize(self, event):
        self.event = event
        return b"{}"

    def deserialize(self, *_, **__):
        return self.event
