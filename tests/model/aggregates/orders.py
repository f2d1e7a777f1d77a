"""One order with children, a value object and JSON columns, stored in three styles."""

import copy
import dataclasses

import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd.domain import Entity
from pragmatic_ddd.errors import ConcurrencyError
from pragmatic_ddd_app import AggregateRoot, DomainEvent, Versioned

KINDS = ("add", "remove", "note", "tag", "move", "correct")


class OrderChanged(DomainEvent, name="model.order.changed"):
    kind: str
    text: str


@dataclasses.dataclass
class Address:
    city: str
    street: str


class OrderBehavior:
    def change(self, kind, text):
        last_line = max(self.lines, key=lambda line: line.id, default=None)
        match kind:
            case "add":
                self.lines.append(self.line_class(id=text, notes=[]))
            case "remove" if last_line:
                self.lines.remove(last_line)
            case "note" if last_line:
                last_line.notes.append(text)
            case "tag":
                self.details["tags"].append(text)
            case "move":
                self.address = Address(text, "")
            case "correct":
                self.address.street = text
        self.collect_event(OrderChanged(aggregate_id=self.id, kind=kind, text=text))

    def state(self):
        lines = {line.id: line.notes for line in self.lines}
        return {"lines": lines, **self.details, **dataclasses.asdict(self.address)}


def state_after(changes):
    """Return the state that these changes give, without an aggregate."""
    lines = {}
    state = {"lines": lines, "tags": [], "city": "", "street": ""}
    for kind, text in changes:
        match kind:
            case "add":
                lines[text] = []
            case "remove" if lines:
                del lines[max(lines)]
            case "note" if lines:
                lines[max(lines)].append(text)
            case "tag":
                state["tags"].append(text)
            case "move":
                state.update(city=text, street="")
            case "correct":
                state["street"] = text
    return state


class Base(orm.DeclarativeBase):
    type_annotation_map = {str: sa.String(40)}  # noqa: RUF012


class DeclaredLine(Base):
    __tablename__ = "declared_lines"
    id: orm.Mapped[str] = orm.mapped_column(primary_key=True)
    order_id: orm.Mapped[str] = orm.mapped_column(sa.ForeignKey("declared_orders.id"))
    notes: orm.Mapped[list] = orm.mapped_column(sa.JSON)


class DeclaredOrder(OrderBehavior, Base, Versioned, AggregateRoot, name="model.declared"):
    __tablename__ = "declared_orders"
    line_class = DeclaredLine
    id: orm.Mapped[str] = orm.mapped_column(primary_key=True)
    details: orm.Mapped[dict] = orm.mapped_column(sa.JSON)
    address: orm.Mapped[Address] = orm.composite(
        orm.mapped_column("city"), orm.mapped_column("street")
    )
    lines: orm.Mapped[list[DeclaredLine]] = orm.relationship(cascade="all, delete-orphan")


def _tables(style):
    orders = sa.Table(
        f"{style}_orders",
        Base.metadata,
        sa.Column("id", sa.String(40), primary_key=True),
        sa.Column("version", sa.Integer, nullable=False),
        sa.Column("details", sa.JSON),
        sa.Column("city", sa.String(40)),
        sa.Column("street", sa.String(40)),
    )
    lines = sa.Table(
        f"{style}_lines",
        Base.metadata,
        sa.Column("id", sa.String(40), primary_key=True),
        sa.Column("order_id", sa.ForeignKey(orders.c.id), nullable=False),
        sa.Column("notes", sa.JSON),
    )
    return orders, lines


class MappedLine(Entity):
    id: str
    notes: list


class MappedOrder(OrderBehavior, AggregateRoot, name="model.mapped"):
    line_class = MappedLine
    id: str
    details: dict
    address: Address
    lines: list[MappedLine]


_mapped_orders, _mapped_lines = _tables("mapped")
Base.registry.map_imperatively(MappedLine, _mapped_lines)
Base.registry.map_imperatively(
    MappedOrder,
    _mapped_orders,
    version_id_col=_mapped_orders.c.version,
    properties={
        "address": orm.composite(Address, _mapped_orders.c.city, _mapped_orders.c.street),
        "lines": orm.relationship(MappedLine, cascade="all, delete-orphan"),
    },
)


class PureLine(Entity):
    id: str
    notes: list


class PureOrder(OrderBehavior, AggregateRoot, name="model.pure"):
    line_class = PureLine
    id: str
    details: dict
    address: Address
    lines: list[PureLine]


_order_rows, _line_rows = _tables("pure")


class LineRow(Base):
    __table__ = _line_rows


class OrderRow(Base):
    __table__ = _order_rows
    lines = orm.relationship(LineRow, cascade="all, delete-orphan")


class PureOrders:
    """Copies an order to row classes and back."""

    def __init__(self, work):
        self.work = work
        self.session = getattr(work.session, "sync_session", work.session)

    def find_by_id(self, aggregate_id):
        row = self.session.get(OrderRow, aggregate_id)
        return PureOrder(
            id=row.id,
            version=row.version,
            details=copy.deepcopy(row.details),
            address=Address(row.city, row.street),
            lines=[PureLine(id=line.id, notes=list(line.notes)) for line in row.lines],
        )

    def save(self, aggregate):
        self.work.add(aggregate)
        if not aggregate.is_new and self.current_version(aggregate.id) != aggregate.version:
            raise ConcurrencyError(f"order {aggregate.id} has changed")
        row = OrderRow(
            id=aggregate.id,
            version=aggregate.new_version,
            details=copy.deepcopy(aggregate.details),
            lines=[LineRow(id=line.id, notes=list(line.notes)) for line in aggregate.lines],
            **dataclasses.asdict(aggregate.address),
        )
        self.session.merge(row)
        aggregate.version = aggregate.new_version

    insert = save
    update = save

    def remove(self, aggregate):
        self.session.delete(self.session.get(OrderRow, aggregate.id))

    def exists_by_id(self, aggregate_id):
        return self.current_version(aggregate_id) is not None

    def current_version(self, aggregate_id):
        query = sa.select(OrderRow.version).filter_by(id=aggregate_id)
        return self.session.scalar(query.with_for_update())
