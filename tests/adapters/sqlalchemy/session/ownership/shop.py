"""Orders whose lines have options, tags, a label, and rows in tables that are not mapped."""

import attrs
import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd_app import AggregateRoot, Application, DomainEvent, Versioned


class Base(orm.DeclarativeBase):
    type_annotation_map = {str: sa.String(40)}  # noqa: RUF012


class Noted(DomainEvent, name="ownership.order.noted"):
    note: str


class Hashed(sa.TypeDecorator):
    """Changes a value each time that it is written."""

    impl = sa.String(40)
    cache_ok = True

    def process_bind_param(self, value, _dialect):
        return value and f"#{value}"


class Tag(Base):
    __tablename__ = "tags"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)


class Label(Base):
    __tablename__ = "labels"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)


class Option(Base):
    __tablename__ = "options"
    __table_args__ = ({"sqlite_autoincrement": True},)
    id: orm.Mapped[int] = orm.mapped_column(sa.Identity(always=True), primary_key=True)
    line_id: orm.Mapped[str] = orm.mapped_column(sa.ForeignKey("items.id"))
    name: orm.Mapped[str]


class Line(Base):
    __tablename__ = "items"
    __table_args__ = (sa.UniqueConstraint("order_id", "sku"),)
    id: orm.Mapped[str] = orm.mapped_column(primary_key=True)
    order_id: orm.Mapped[str] = orm.mapped_column(sa.ForeignKey("orders.id"))
    sku: orm.Mapped[str]
    remark: orm.Mapped[str | None]
    secret: orm.Mapped[str | None] = orm.mapped_column(Hashed)
    colour: orm.Mapped[str] = orm.mapped_column(default=lambda: "white")
    discount: orm.Mapped[int] = orm.mapped_column(server_default="0")
    weight: orm.Mapped[float | None] = orm.mapped_column(
        sa.Float().with_variant(sa.Float(24), "mysql", "mariadb")
    )
    notes: orm.Mapped[list | None] = orm.mapped_column(sa.JSON)
    sku_length: orm.Mapped[int | None] = orm.mapped_column(
        sa.Computed("length(sku)", persisted=True)
    )
    label_id: orm.Mapped[int | None] = orm.mapped_column(sa.ForeignKey("labels.id"))
    label: orm.Mapped[Label | None] = orm.relationship(cascade="all")
    options: orm.Mapped[list[Option]] = orm.relationship(cascade="all, delete-orphan")
    tags: orm.Mapped[list[Tag]] = orm.relationship(secondary="line_tags")


class Address(Base):
    __tablename__ = "addresses"
    id: orm.Mapped[str] = orm.mapped_column(primary_key=True)
    order_id: orm.Mapped[str] = orm.mapped_column(sa.ForeignKey("orders.id"), unique=True)


class Folder(Base):
    """Belongs to an order, or to another folder."""

    __tablename__ = "folders"
    id: orm.Mapped[str] = orm.mapped_column(primary_key=True)
    order_id: orm.Mapped[str | None] = orm.mapped_column(sa.ForeignKey("orders.id"))
    parent_id: orm.Mapped[str | None] = orm.mapped_column(sa.ForeignKey("folders.id"))
    folders = orm.relationship("Folder", cascade="all, delete-orphan")


class Order(Base, Versioned, AggregateRoot, name="ownership.order"):
    __tablename__ = "orders"
    id: orm.Mapped[str] = orm.mapped_column(primary_key=True)
    note: orm.Mapped[str] = orm.mapped_column(default="")
    code: orm.Mapped[str | None] = orm.mapped_column(unique=True)
    history: orm.Mapped[str] = orm.mapped_column(default="long", deferred=True)
    address = orm.relationship(Address, cascade="all, delete-orphan", uselist=False)
    folders = orm.relationship(Folder, cascade="all, delete-orphan")
    lines: orm.Mapped[list[Line]] = orm.relationship(cascade="all, delete-orphan", order_by=Line.id)

    def annotate(self, note):
        self.note = note
        self.collect_event(Noted(aggregate_id=self.id, note=note))


def _table(name, *columns):
    key = sa.Column("id", sa.Integer, primary_key=True)
    return sa.Table(name, Base.metadata, key, *columns)


line_tags = sa.Table(
    "line_tags",
    Base.metadata,
    sa.Column("line_id", sa.ForeignKey("items.id")),
    sa.Column("tag_id", sa.ForeignKey("tags.id")),
)
scans = _table(
    "scans",
    sa.Column("line_id", sa.ForeignKey("items.id", ondelete="CASCADE")),
    sa.Column("data", sa.JSON),
)
scan_pages = _table(
    "scan_pages", sa.Column("scan_id", sa.ForeignKey(scans.c.id, ondelete="CASCADE"))
)
reviews = _table("reviews", sa.Column("line_id", sa.ForeignKey("items.id", ondelete="SET NULL")))
invoices = _table(
    "invoices",
    sa.Column("order_id", sa.ForeignKey("orders.id")),
    sa.Column("line_id", sa.ForeignKey("items.id")),
)


@attrs.frozen
class Shop:
    """The order "a" has the lines "cup" and "pot", and "b" has "tea". Only "cup" has parts."""

    engine: sa.Engine
    app: Application

    def fill(self):
        cup = Line(id="cup", sku="cup", secret="s", remark="fragile", notes=[], label=Label(id=1))
        cup.colour = "red"
        cup.discount = 50
        cup.weight = 1234567.0
        cup.options = [Option(name="wrap")]
        cup.tags = [Tag(id=1)]
        with self.app.session() as session, session.begin():
            session.add(Order(id="a", lines=[cup, Line(id="pot", sku="pot")]))
            session.add(Order(id="b", lines=[Line(id="tea", sku="tea")]))
            session.flush()
            for number, data in enumerate([sa.null(), sa.JSON.NULL, {"k": 1}], start=1):
                session.execute(scans.insert().values(id=number, line_id="cup", data=data))
            session.execute(scan_pages.insert().values(id=1, scan_id=1))
            session.execute(reviews.insert().values(id=1, line_id="cup"))

    def select(self, *columns):
        with self.engine.connect() as connection:
            return [
                tuple(row) for row in connection.execute(sa.select(*columns).order_by(columns[0]))
            ]

    def owners(self):
        return dict(self.select(Line.id, Line.order_id))

    def versions(self):
        return dict(self.select(Order.id, Order.version))

    def event_versions(self):
        table = self.app.store.table
        return [version for _, version in self.select(table.c.id, table.c.aggregate_version)]

    def parts(self):
        """Return everything that belongs to the lines, except for their orders."""
        return [
            self.select(Line.id, Line.secret, Line.remark, Line.sku_length, Line.label_id),
            self.select(Line.id, Line.weight - 1234000),
            self.select(scans.c.id, scans.c.data, scans.c.data.is_(None)),
            *(self.select(*table.c) for table in (Option.__table__, Label.__table__)),
            *(self.select(*table.c) for table in (line_tags, scan_pages, reviews)),
        ]


def count_lines(session):
    return session.scalar(sa.select(sa.func.count()).select_from(Line))
