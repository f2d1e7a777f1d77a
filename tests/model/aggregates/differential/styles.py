"""An order with lines, their options, a shipment and value objects, in each style of mapping."""

import functools
import itertools

import attrs
import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd import AggregateRoot, DomainEvent, Entity, invariant
from pragmatic_ddd_app import Versioned
from pragmatic_ddd_orjson import ValueCodecs
from pragmatic_ddd_sqlalchemy import ValueObjectType, map_aggregate

# One list for all rows, as in ``mapped_column(JSON, default=[])``.
DEFAULT_NOTES = []


class OrderTouched(DomainEvent, name="model.order.touched"):
    number: int


@attrs.frozen(order=True)
class Bid:
    amount: int


BIDS = ValueObjectType(ValueCodecs().codec(list[Bid]))
HOLDS = ValueObjectType(ValueCodecs().codec(dict[str, set[Bid]]))


def is_valid(order):
    """The invariant. It reads every level, so that any kind of change can make it false."""
    options = [option for line in order.lines for option in line.options]
    children = [*order.lines, *options, *filter(None, [order.shipment])]
    bids = [*order.bids, *(bid for held in order.holds.values() for bid in held)]
    numbers = [*(child.quantity for child in children), *(bid.amount for bid in bids)]
    return bool(order.lines) and max([*numbers, *order.details["tags"]]) < 99


@attrs.frozen
class Style:
    """With ``has_constraints``, foreign keys are NOT NULL, and shipments and SKUs are unique."""

    mapping: str
    has_invariant: bool
    has_constraints: bool

    @property
    def keeps_order(self):
        return self.mapping == "map_aggregate"

    @property
    def has_backrefs(self):
        return self.mapping == "back_populates"

    @property
    def is_declarative(self):
        return self.mapping in ("declarative", "back_populates")

    @property
    def aggregate_name(self):
        return f"model.{self.mapping}.{self.has_invariant:d}{self.has_constraints:d}"


_MAPPINGS = ("map_aggregate", "map_imperatively", "declarative", "back_populates")
STYLES = list(itertools.starmap(Style, itertools.product(_MAPPINGS, [False, True], [False, True])))


def define_tables(metadata, *, has_constraints):
    """Return the tables of the orders, lines, options, shipments and attachments.

    Styles share tables, because creating them is slow. Only ``map_aggregate`` sets the positions.
    """
    prefix = _prefix(has_constraints)

    def child_table(name, parent_key, parent, *items):
        return sa.Table(
            f"{prefix}_{name}",
            metadata,
            # PostgreSQL's sequence does not skip the ids that the test assigns.
            sa.Column("id", sa.Integer, sa.Identity(start=100_000), primary_key=True),
            sa.Column(
                parent_key,
                parent.c.id.type,
                sa.ForeignKey(parent.c.id),
                nullable=not has_constraints,
            ),
            sa.Column("sku", sa.String(40), nullable=False),
            sa.Column("quantity", sa.Integer, nullable=False),
            sa.Column("position", sa.Integer, nullable=False, server_default="0"),
            *items,
        )

    orders = sa.Table(
        f"{prefix}_orders",
        metadata,
        sa.Column("id", sa.String(40), primary_key=True),
        sa.Column("version", sa.Integer, nullable=False),
        sa.Column("priority", sa.Integer, nullable=False),
        sa.Column("details", sa.JSON, nullable=False),
        sa.Column("bids", BIDS, nullable=False),
        sa.Column("holds", HOLDS, nullable=False),
    )
    notes = sa.Column("notes", sa.JSON, nullable=False)
    lines = child_table("lines", "order_id", orders, notes, *_unique_keys(has_constraints))
    options = child_table("options", "line_id", lines)
    shipments = child_table("shipments", "order_id", orders, *_one_per_order(has_constraints))
    return orders, lines, options, shipments, _define_attachments(lines)


@functools.cache
def mapped_classes(style):
    """Return the classes by the names that the statements use."""
    define = _declarative_classes if style.is_declarative else _domain_classes
    return {mapped_class.__name__: mapped_class for mapped_class in define(style)}


def _domain_classes(style):
    class Option(Entity):
        id: int | None = None
        sku: str
        quantity: int

    class Shipment(Entity):
        id: int | None = None
        sku: str
        quantity: int

    class Line(Entity):
        id: int | None = None
        sku: str
        quantity: int
        notes: list[int]
        options: list[Option]

    class Order(AggregateRoot, name=style.aggregate_name):
        id: str
        priority: int
        details: dict[str, list[int]]
        bids: list[Bid]
        holds: dict[str, set[Bid]]
        lines: list[Line]
        shipment: Shipment | None

        if style.has_invariant:

            @invariant("the order must be valid")
            def is_valid(self):
                return is_valid(self)

    registry = orm.registry()
    orders, lines, options, shipments, _ = define_tables(
        registry.metadata, has_constraints=style.has_constraints
    )
    if style.mapping == "map_aggregate":
        map_aggregate(Order, orders, children={Line: lines, Option: options, Shipment: shipments})
    else:
        registry.map_imperatively(Option, options)
        registry.map_imperatively(Line, lines, properties={"options": _children(Option)})
        registry.map_imperatively(Shipment, shipments)
        children = {"lines": _children(Line), "shipment": _single_child(Shipment)}
        registry.map_imperatively(
            Order, orders, version_id_col=orders.c.version, properties=children
        )
    return Order, Line, Option, Shipment


def _declarative_classes(style):
    prefix = _prefix(style.has_constraints)

    def parent_key(table):
        foreign_key = sa.ForeignKey(f"{prefix}_{table}.id")
        return orm.mapped_column(foreign_key, nullable=not style.has_constraints)

    class Base(orm.DeclarativeBase):
        pass

    class Option(Base):
        __tablename__ = f"{prefix}_options"
        id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
        line_id: orm.Mapped[int] = parent_key("lines")
        sku: orm.Mapped[str]
        quantity: orm.Mapped[int]
        position: orm.Mapped[int] = orm.mapped_column(server_default="0")
        if style.has_backrefs:
            line = orm.relationship("Line", back_populates="options")

    class Shipment(Base):
        __tablename__ = f"{prefix}_shipments"
        __table_args__ = _one_per_order(style.has_constraints)
        id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
        order_id: orm.Mapped[str] = parent_key("orders")
        sku: orm.Mapped[str]
        quantity: orm.Mapped[int]
        position: orm.Mapped[int] = orm.mapped_column(server_default="0")

    class Line(Base):
        __tablename__ = f"{prefix}_lines"
        __table_args__ = _unique_keys(style.has_constraints)
        id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
        order_id: orm.Mapped[str] = parent_key("orders")
        sku: orm.Mapped[str]
        quantity: orm.Mapped[int]
        position: orm.Mapped[int] = orm.mapped_column(server_default="0")
        notes: orm.Mapped[list[int]] = orm.mapped_column(sa.JSON, default=DEFAULT_NOTES)
        options = _children(Option, "line" if style.has_backrefs else None)
        if style.has_backrefs:
            order = orm.relationship("Order", back_populates="lines")

    class Order(Base, Versioned, AggregateRoot, name=style.aggregate_name):
        __tablename__ = f"{prefix}_orders"
        id: orm.Mapped[str] = orm.mapped_column(primary_key=True)
        priority: orm.Mapped[int]
        details: orm.Mapped[dict] = orm.mapped_column(sa.JSON)
        bids: orm.Mapped[list[Bid]] = orm.mapped_column(BIDS)
        holds: orm.Mapped[dict[str, set[Bid]]] = orm.mapped_column(HOLDS)
        shipment = _single_child(Shipment)
        lines = _children(Line, "order" if style.has_backrefs else None)

        if style.has_invariant:

            @invariant("the order must be valid")
            def is_valid(self):
                return is_valid(self)

    _define_attachments(Line.__table__)
    return Order, Line, Option, Shipment


def _define_attachments(lines):
    """No class maps this table, so only the database deletes its rows, along with their line."""
    line_id = sa.Column("line_id", sa.ForeignKey(lines.c.id, ondelete="CASCADE"))
    return sa.Table(f"{lines.name}_attachments", lines.metadata, line_id)


def _children(child_class, back_populates=None):
    return orm.relationship(
        child_class,
        cascade="all, delete-orphan",
        order_by=lambda: child_class.sku,  # generated ids would make a seed depend on earlier ones
        back_populates=back_populates,
    )


def _single_child(child_class):
    return orm.relationship(child_class, cascade="all, delete-orphan", uselist=False)


def _one_per_order(has_constraints):
    return (sa.UniqueConstraint("order_id"),) if has_constraints else ()


def _unique_keys(has_constraints):
    return (sa.UniqueConstraint("order_id", "sku"),) if has_constraints else ()


def _prefix(has_constraints):
    return "strict" if has_constraints else "loose"
