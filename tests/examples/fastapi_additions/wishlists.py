"""A second aggregate for a copy of the FastAPI project. The composition root does not import it."""

from decimal import Decimal

import sqlalchemy as sa
from fastapi import APIRouter
from shop.composition_root import app
from shop.domain import Base
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import AsyncEngine

from pragmatic_ddd import AggregateRoot, IUnitOfWork
from pragmatic_ddd_app import AsyncUnitOfWork, ExactDecimalType, Versioned


class Wish(Base):
    __tablename__ = "wishes"
    # A model with its own table options must also get a character set that stores any text.
    __table_args__ = (sa.UniqueConstraint("wishlist_id", "product"),)
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    wishlist_id: orm.Mapped[str] = orm.mapped_column(sa.ForeignKey("wishlists.id"))
    product: orm.Mapped[str] = orm.mapped_column(sa.String(40))
    order_id: orm.Mapped[str | None] = orm.mapped_column(sa.ForeignKey("orders.id"))


class Wishlist(Base, Versioned, AggregateRoot, name="shop.wishlist"):
    __tablename__ = "wishlists"
    id: orm.Mapped[str] = orm.mapped_column(sa.String(40), primary_key=True)
    budget: orm.Mapped[Decimal | None] = orm.mapped_column(ExactDecimalType(12, 2))
    wishes: orm.Mapped[list[Wish]] = orm.relationship(cascade="all, delete-orphan", lazy="selectin")


def a_wishlist(products: list[str]) -> Wishlist:
    return Wishlist(id="wishlist-1", wishes=[Wish(product=product) for product in products])


def create(products: list[str], work: IUnitOfWork) -> None:
    work.add(a_wishlist(products))


async def create_async(products: list[str], work: AsyncUnitOfWork) -> None:
    work.add(a_wishlist(products))


def post_wishlist(products: list[str]) -> list[str]:
    app.execute(create, products)
    with app.session() as session:
        wishlist = session.get_one(Wishlist, "wishlist-1")
    return [wish.product for wish in wishlist.wishes]


async def post_wishlist_async(products: list[str]) -> list[str]:
    await app.execute(create_async, products)
    async with app.session() as session:
        wishlist = await session.get_one(Wishlist, "wishlist-1")
    return [wish.product for wish in wishlist.wishes]


router = APIRouter()
is_async = isinstance(app.engine, AsyncEngine)
router.post("/wishlists")(post_wishlist_async if is_async else post_wishlist)
