"""The requests and responses. They check formats, and leave the business rules to the domain."""

from typing import Annotated

from pydantic import BaseModel, Field, StringConstraints

from shop.money import Money

OrderId = Annotated[str, StringConstraints(pattern=r"^[a-z0-9-]+$", max_length=40)]
# Any text without control characters. PostgreSQL cannot store NUL.
Product = Annotated[
    str,
    StringConstraints(strip_whitespace=True, pattern=r"^[^\x00-\x1f\x7f-\x9f]+$", max_length=40),
]


class NewLine(BaseModel):
    product: Product = Field(examples=["teapot"])
    price: Money = Field(examples=[{"amount": "12.50", "currency": "EUR"}])


class NewOrder(BaseModel):
    lines: list[NewLine] = Field(max_length=100)


class LineView(BaseModel):
    product: str
    price: Money


class OrderView(BaseModel):
    id: str
    status: str
    lines: list[LineView]
    total: Money
    version: int


class OrderPage(BaseModel):
    orders: list[OrderView]
    next_cursor: str | None
