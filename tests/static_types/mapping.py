"""Static type assertions for ``map_aggregate``; checked by mypy and pyright, never executed."""

import sqlalchemy as sa

from pragmatic_ddd import AggregateRoot, Entity
from pragmatic_ddd_sqlalchemy import map_aggregate


class Line(Entity):
    units: int


class Note(Entity):
    text: str


class Order(AggregateRoot, name="types.mapped-order"):
    lines: list[Line]
    notes: list[Note]


def mapping(orders: sa.Table, lines: sa.Table, notes: sa.Table) -> None:
    map_aggregate(Order, orders, children={Line: lines, Note: notes})
    children = {Line: lines}
    map_aggregate(Order, orders, children=children)


def mistakes(orders: sa.Table) -> None:
    map_aggregate(Line, orders)  # type: ignore[arg-type]
    map_aggregate(Order, orders, children=[Line])  # type: ignore[arg-type]
