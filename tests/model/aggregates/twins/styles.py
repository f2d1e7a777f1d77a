"""Customers, products and orders in each style of mapping, as aggregates and as plain twins."""

import functools

import attrs
import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd import AggregateRoot, Entity
from pragmatic_ddd_sqlalchemy import map_aggregate
from tests.model.aggregates.twins.tables import define_tables


@attrs.frozen
class Style:
    """How the classes are mapped.

    Attributes:
        has_backref: Whether ``Line.order`` exists.
        has_passive_deletes: Whether the database, not the session, deletes a customer's orders.
        declares_everything: If not, only the database has the unique SKU and the cascade of picks.
        inheritance: "single" or "joined", if the subclasses ``RushOrder`` and ``GiftLine`` exist.
    """

    name: str
    lazy: str = "select"
    has_backref: bool = True
    has_listeners: bool = True
    has_passive_deletes: bool = False
    declares_everything: bool = True
    inheritance: str | None = None

    @property
    def is_declarative(self):
        """Only these styles have relationships between aggregates."""
        return self.name != "map_aggregate"


STYLES = [
    Style("usual"),
    Style("migrated", has_passive_deletes=True, declares_everything=False),
    Style("eager", lazy="selectin", has_listeners=False, has_passive_deletes=True),
    Style("one_way", has_backref=False, has_listeners=False, declares_everything=False),
    Style("map_aggregate", lazy="selectin", has_backref=False, has_passive_deletes=True),
    Style("single_table", inheritance="single"),
    Style("joined_tables", inheritance="joined"),
]


@functools.cache
def mapped_classes(style, *, as_aggregates):
    """Return the classes by the names that the statements use."""
    base = orm.declarative_base()
    tables = define_tables(
        base.metadata,
        has_passive_deletes=style.has_passive_deletes,
        declares_everything=style.declares_everything,
    )
    if as_aggregates and not style.is_declarative:
        members = _domain_classes(tables)
    else:
        members = _declarative_classes(style, base, tables, as_aggregates)
    classes = {member.__name__: member for member in members}
    for name in ("Note", "Pick", "Hold"):
        classes[name] = type(name, (base,), {"__table__": tables[f"{name.lower()}s"]})
    if style.has_listeners:
        for member in members:
            _listen(member, "after_insert", tables["products"], count_change=1)
            _listen(member, "after_delete", tables["products"], count_change=-1)
    if style.inheritance:
        for name, parent in {"RushOrder": "Order", "GiftLine": "Line"}.items():
            classes[name] = _subclass(name, classes[parent], style, tables)
    return classes


def _declarative_classes(style, base, tables, as_aggregates):
    root_bases = (base, AggregateRoot) if as_aggregates else (base,)
    children = functools.partial(orm.relationship, cascade="all, delete-orphan", lazy=style.lazy)

    def named(name):
        return {"name": f"twins.{style.name}.{name}"} if as_aggregates else {}

    def versioned(table):
        return {"version_id_col": table.c.version} if as_aggregates else {}

    def polymorphic(table):
        arguments = {"polymorphic_on": table.c.kind, "polymorphic_identity": "base"}
        return arguments if style.inheritance else {}

    class Customer(*root_bases, **named("customer")):
        __table__ = tables["customers"]
        __mapper_args__ = versioned(__table__)
        if style.is_declarative:
            orders = orm.relationship(
                "Order",
                backref="customer",
                cascade="all, delete",
                passive_deletes=style.has_passive_deletes,
            )

    class Product(*root_bases, **named("product")):
        __table__ = tables["products"]
        __mapper_args__ = versioned(__table__)
        if style.is_declarative:
            lines = orm.relationship("Line", back_populates="product")

    class Order(*root_bases, **named("order")):
        __table__ = tables["orders"]
        __mapper_args__ = versioned(__table__) | polymorphic(__table__)
        lines = children("Line", back_populates="order" if style.has_backref else None)

    class Line(base):
        __table__ = tables["lines"]
        __mapper_args__ = polymorphic(__table__)
        options = children("Option")
        if style.is_declarative:
            product = orm.relationship(Product, back_populates="lines")
        if style.has_backref:
            order = orm.relationship(Order, back_populates="lines")

    class Option(base):
        __table__ = tables["options"]

    return Customer, Product, Order, Line, Option


def _subclass(name, parent, style, tables):
    members = {"__mapper_args__": {"polymorphic_identity": "subclass"}}
    if style.inheritance == "joined":
        members["__table__"] = tables["rush_orders" if name == "RushOrder" else "gift_lines"]
    return type(name, (parent,), members)


def _domain_classes(tables):
    class Option(Entity):
        id: int

    class Line(Entity):
        id: int
        product_id: int
        sku: int
        quantity: int
        options: list[Option] = attrs.Factory(list)

    class Order(AggregateRoot, name="twins.map_aggregate.order"):
        id: int
        customer_id: int
        lines: list[Line]

    class Customer(AggregateRoot, name="twins.map_aggregate.customer"):
        id: int

    class Product(AggregateRoot, name="twins.map_aggregate.product"):
        id: int
        line_count: int

    children = {Line: tables["lines"], Option: tables["options"]}
    map_aggregate(Order, tables["orders"], children=children)
    map_aggregate(Customer, tables["customers"])
    map_aggregate(Product, tables["products"])
    return Customer, Product, Order, Line, Option


def _listen(mapped_class, event, products, count_change):
    @sa.event.listens_for(mapped_class, event, propagate=True)
    def record(_mapper, connection, instance):
        calls = orm.object_session(instance).info["listener_calls"]
        calls.append(f"{event} {mapped_class.__name__} {instance.id}")
        if mapped_class.__name__ == "Line":
            # A side effect lets a read detect a listener that runs too late.
            line_count = products.c.line_count + count_change
            connection.execute(products.update().values(line_count=line_count))
