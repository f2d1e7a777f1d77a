"""A bulk statement advances a root's version, and is rejected if it could break an invariant."""

import asyncio

import pytest
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.dialects import mysql, postgresql, sqlite
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm.exc import StaleDataError

from pragmatic_ddd.errors import UnitOfWorkError
from pragmatic_ddd_app import AggregateRoot, Application, Versioned, invariant
from pragmatic_ddd_sqlalchemy import ExactDecimalType, map_aggregate
from tests.support.databases import EVERY_DATABASE, own_database

UNCHECKED = {"pragmatic_ddd_skip_invariants": True}


class Base(orm.DeclarativeBase):
    pass


class Product(Base, Versioned, AggregateRoot, name="bulk.product"):
    __tablename__ = "products"
    __mapper_args__ = {"polymorphic_on": "kind", "polymorphic_identity": "product"}  # noqa: RUF012  # SQLAlchemy's
    id = orm.mapped_column(sa.Integer, primary_key=True)
    kind = orm.mapped_column(sa.String(10))
    stock = orm.mapped_column(sa.Integer)
    price = orm.mapped_column(sa.Integer)
    cost = orm.mapped_column(ExactDecimalType(12, 2))
    is_edited = orm.mapped_column(sa.Boolean, default=False, onupdate=True)


class Book(Product):
    __tablename__ = "books"
    __mapper_args__ = {"polymorphic_identity": "book"}  # noqa: RUF012  # as above
    id = orm.mapped_column(sa.ForeignKey("products.id"), primary_key=True)
    pages = orm.mapped_column(sa.Integer)


class Voucher(Product):
    __mapper_args__ = {"polymorphic_identity": "voucher"}  # noqa: RUF012  # as above


class Shelf(Base, AggregateRoot, name="bulk.shelf"):
    __tablename__ = "shelves"
    id = orm.mapped_column(sa.Integer, primary_key=True)
    stock = orm.mapped_column(sa.Integer)
    version = orm.mapped_column("revision", sa.Integer, nullable=False)
    __mapper_args__ = {"version_id_col": version}  # noqa: RUF012  # as above


old_shelves = Shelf.__table__.to_metadata(Base.metadata, name="old_shelves")


class Crate(AggregateRoot, name="bulk.crate"):
    id: int
    stock: int


crates = sa.Table(
    "crates",
    Base.metadata,
    sa.Column("id", sa.Integer, primary_key=True),
    sa.Column("stock", sa.Integer, nullable=False),
    sa.Column("version", sa.Integer, nullable=False),
)
map_aggregate(Crate, crates)


class Address(Base):
    __tablename__ = "addresses"
    id = orm.mapped_column(sa.Integer, primary_key=True)


class Customer(Base, Versioned, AggregateRoot, name="bulk.customer"):
    __tablename__ = "customers"
    id = orm.mapped_column(sa.Integer, primary_key=True)
    address_id = orm.mapped_column(sa.ForeignKey("addresses.id"))
    address = orm.relationship(Address, post_update=True)


class Line(Base):
    __tablename__ = "order_lines"
    id = orm.mapped_column(sa.Integer, primary_key=True)
    order_id = orm.mapped_column(sa.ForeignKey("orders.id"))


class Order(Base, Versioned, AggregateRoot, name="bulk.order"):
    __tablename__ = "orders"
    id = orm.mapped_column(sa.Integer, primary_key=True)
    total = orm.mapped_column(sa.Integer)
    lines = orm.relationship(Line, cascade="all, delete-orphan")

    @invariant("is too expensive")
    def within_limit(self):
        return self.total <= 1000


@pytest.fixture(scope="module", params=EVERY_DATABASE)
def database(request, tmp_path_factory):
    with own_database(request.param, tmp_path_factory.mktemp("bulk")) as url:
        app = Application.service("shop", sa.create_engine(url), metadata=sa.MetaData(), roles=[])
        Base.metadata.create_all(app.engine)
        yield app
        app.engine.dispose()


@pytest.fixture
def app(database):
    with database.session() as session:
        for table in reversed(Base.metadata.sorted_tables):
            session.execute(table.delete())
        session.add_all(
            [
                Product(id=1, stock=10),
                Book(id=2, stock=10, pages=100),
                Book(id=3, stock=10, pages=200),
                Voucher(id=4, stock=10),
                Shelf(id=1, stock=10),
                Crate(id=1, stock=10),
                Order(id=1, total=1, lines=[Line(id=1)]),
                Order(id=2, total=1),
            ]
        )
        session.commit()
    return database


@pytest.fixture
def session(app):
    with app.session() as session:
        yield session


def versions(session, kind):
    return session.scalars(sa.select(kind.version).order_by(kind.id)).all()


def upsert(session, **values):
    name = session.get_bind().dialect.name
    row = {"id": 1, "stock": 0}
    if name in {"mysql", "mariadb"}:
        return mysql.insert(Product).values(row).on_duplicate_key_update(values)
    insert = postgresql.insert if name == "postgresql" else sqlite.insert
    return insert(Product).values(row).on_conflict_do_update(index_elements=["id"], set_=values)


def restock(kind):
    return sa.update(kind).where(kind.id == 1).values(stock=kind.stock + 100)


@pytest.mark.parametrize("kind", [Product, Shelf, Crate])
@pytest.mark.parametrize(
    "update",
    [
        lambda session, kind: session.execute(restock(kind)),
        lambda session, kind: session.query(kind).filter_by(id=1).update({"stock": 110}),
        lambda session, kind: session.execute(sa.update(kind).filter_by(id=1), {"stock": 110}),
        lambda session, kind: session.execute(sa.lambda_stmt(lambda: restock(kind))),
        lambda session, kind: session.execute(sa.update(kind).ordered_values(("stock", 110))),
        lambda session, kind: session.execute(
            sa.update(kind), [{"id": 1, "stock": 110, "version": 1}]
        ),
        lambda session, kind: session.connection().execute(
            sa.inspect(kind).local_table.update().values(stock=110)
        ),
    ],
)
def test_an_update_advances_the_version_once(session, kind, update):
    update(session, kind)

    root = session.get(kind, 1)
    assert (root.stock, root.version) == (110, 2)


def test_an_update_of_a_copy_of_the_table_advances_its_own_rows(session):
    session.execute(old_shelves.insert().values(id=1, revision=5))

    session.execute(old_shelves.update().values(stock=0))

    assert session.scalar(sa.select(old_shelves.c.revision)) == 6
    assert versions(session, Shelf) == [1]


def test_a_flush_still_advances_the_version_once(session):
    session.get(Product, 1).stock = 9
    session.get(Book, 2).pages = 9
    session.commit()

    assert versions(session, Product) == [2, 2, 1, 1]


def test_a_flush_listener_can_maintain_a_counter_of_a_loaded_root(session):
    products = Product.__table__
    count = products.update().filter_by(id=1).values(stock=products.c.stock + 1)
    sa.event.listen(session, "after_flush", lambda *_: session.connection().execute(count))
    product = session.get(Product, 1)
    for price in (1, 2):
        product.price = price
        session.flush()
    assert versions(session, Product)[0] == 3

    session.connection().execute(count)
    assert versions(session, Product)[0] == 4


@pytest.mark.parametrize("moment", ["before_flush", "after_flush"])
def test_a_flush_listener_can_update_the_class_of_a_loaded_root(session, moment):
    count = restock(Product).execution_options(synchronize_session=False)
    sa.event.listen(session, moment, lambda *_: session.execute(count))
    product = session.get(Product, 1)
    for price in (1, 2):
        product.price = price
        session.flush()

    stored = sa.select(Product.stock, Product.version).filter_by(id=1)
    assert session.execute(stored).one() == (210, 3)


def test_an_update_in_a_flush_listener_does_not_make_a_stale_root_current(app, session):
    product = session.get(Product, 1)
    with app.session() as other:
        other.get(Product, 1).price = 1
        other.commit()
    sa.event.listen(session, "before_flush", lambda *_: session.execute(restock(Product)))
    product.price = 2

    with pytest.raises(StaleDataError):
        session.flush()


def test_an_upsert_in_a_flush_listener_keeps_the_version(session):
    statement = upsert(session, stock=5)
    sa.event.listen(session, "before_flush", lambda *_: session.execute(statement))
    session.get(Product, 1).price = 1
    session.flush()

    assert versions(session, Product)[0] == 2


def test_a_new_root_with_a_post_update_has_version_1(session):
    session.add(Customer(id=1, address=Address(id=1)))
    session.commit()

    assert versions(session, Customer) == [1]


@pytest.mark.parametrize("kind", [Product, Shelf])
def test_a_statement_can_keep_the_version(session, kind):
    session.execute(restock(kind).values(version=kind.version))

    assert set(versions(session, kind)) == {1}


def test_an_update_of_a_subclass_advances_only_its_rows(session):
    is_short = Book.pages == sa.bindparam("old")
    session.execute(sa.update(Book).where(is_short).values(pages=1), {"old": 100})
    session.execute(sa.update(Voucher).values(stock=0))
    assert versions(session, Product) == [1, 2, 1, 2]

    session.query(Book).update({"pages": 5})
    assert versions(session, Product) == [1, 3, 2, 2]


def test_an_update_of_a_subclass_finds_its_rows_by_a_column_with_onupdate(session):
    book = session.get(Book, 2)
    unedited = sa.select(Product.id).where(~Product.is_edited)

    session.execute(sa.update(Book).where(Book.id.in_(unedited)).values(pages=1))

    assert (book.pages, book.version, book.is_edited) == (1, 2, False)
    assert session.scalars(sa.select(Book.pages)).all() == [1, 1]


def test_an_update_of_a_subclass_cannot_find_its_rows_by_their_version(session):
    unchanged = sa.select(Product.id).filter_by(version=1)

    with pytest.raises(UnitOfWorkError, match="cannot have the version in its WHERE clause"):
        session.execute(sa.update(Book).where(Book.id.in_(unchanged)).values(pages=1))

    assert versions(session, Product) == [1, 1, 1, 1]


def test_an_upsert_advances_the_version_unless_it_sets_it(session):
    statement = upsert(session, stock=110)
    session.execute(statement)
    session.execute(statement)
    assert versions(session, Product)[0] == 3

    session.execute(upsert(session, stock=110, version=7))
    assert versions(session, Product)[0] == 7


@pytest.mark.parametrize(("given", "version"), [({}, 3), ({"version": 2}, 3), ({"version": 7}, 7)])
def test_an_upsert_of_all_columns_never_resets_the_version(session, given, version):
    session.execute(restock(Product))
    name = session.get_bind().dialect.name
    # On MySQL, the new row has only the columns that the statement inserts.
    row = {"id": 1, "kind": "product", "stock": 0, "price": None, "cost": None, **given}
    if name in {"mysql", "mariadb"}:
        insert = mysql.insert(Product).values(row)
        statement = insert.on_duplicate_key_update(dict(insert.inserted.items()))
    else:
        insert = (postgresql if name == "postgresql" else sqlite).insert(Product).values(row)
        new_values = {column: insert.excluded[column.key] for column in Product.__table__.columns}
        statement = insert.on_conflict_do_update(index_elements=["id"], set_=new_values)

    session.execute(statement)

    assert session.execute(sa.select(Product.stock, Product.version).filter_by(id=1)).all() == [
        (0, version)
    ]


@pytest.mark.parametrize("statement", [restock(Product), sa.update(Book).values(pages=1)])
def test_a_loaded_root_can_be_changed_after_the_statement(session, statement):
    roots = [session.get(Product, 1), session.get(Book, 2)]
    session.execute(statement)
    for root in roots:
        root.price = 5
    session.commit()

    assert sorted(root.version for root in roots) == [2, 3]


@pytest.mark.parametrize("condition", [None, Product.id == 1, Product.stock == 10])
def test_a_stale_root_cannot_overwrite_the_update_of_a_session_without_an_outbox(app, condition):
    engine = sa.create_engine(app.engine.url, poolclass=sa.NullPool)
    with orm.Session(engine, expire_on_commit=False) as stale, orm.Session(engine) as other:
        product = stale.get(Product, 1)
        stale.commit()
        other.execute(restock(Product))
        other.commit()
        if condition is not None:  # its own statement must not make the root look current
            stale.execute(sa.update(Product).where(condition).values(price=1))

        product.stock -= 1
        with pytest.raises(StaleDataError):
            stale.commit()


@pytest.mark.parametrize(
    "write",
    [
        lambda session: session.execute(sa.update(Order).values(total=2000)),
        lambda session: session.execute(sa.update(Order), [{"id": 1, "total": 2000, "version": 1}]),
        lambda session: session.scalar(sa.update(Order).values(total=2000).returning(Order.id)),
        lambda session: session.scalars(sa.insert(Order).returning(Order), [{"total": 2000}]),
        lambda session: session.execute(sa.lambda_stmt(lambda: sa.delete(Line))),
        lambda session: session.execute(sa.insert(Line).values(id=2, order_id=1)),
        lambda session: session.execute(
            sa.select(Line).from_statement(sa.delete(Line).returning(Line))
        ),
        lambda session: session.query(Order).update({"total": 2000}),
        lambda session: session.query(Line).delete(),
        lambda session: session.bulk_insert_mappings(Line, [{"id": 2, "order_id": 1}]),
        lambda session: session.bulk_update_mappings(Order, [{"id": 1, "total": 9, "version": 1}]),
        lambda session: session.bulk_save_objects([Order(id=3, total=2000)]),
    ],
)
@pytest.mark.parametrize("is_plain", [False, True])
def test_a_write_that_could_break_an_invariant_is_rejected(app, write, is_plain):
    with orm.Session(app.engine) if is_plain else app.session() as session:
        with pytest.raises(UnitOfWorkError, match="pragmatic_ddd_skip_invariants=True"):
            write(session)
        session.commit()

        assert session.execute(sa.select(Order.total, Order.version)).all() == [(1, 1), (1, 1)]
        assert session.scalars(sa.select(Line.id)).all() == [1]


@pytest.mark.parametrize(
    "backfill",
    [
        lambda session: session.execute(
            sa.update(Order).values(total=5).execution_options(**UNCHECKED)
        ),
        lambda session: session.execute(
            sa.update(Order).values(total=5), execution_options=UNCHECKED
        ),
        lambda session: session.query(Order).execution_options(**UNCHECKED).update({"total": 5}),
        lambda session: session.execute(Order.__table__.update().where(Order.id > 0), {"total": 5}),
    ],
)
@pytest.mark.parametrize("has_listener", [False, True])
def test_a_backfill_opts_out_or_uses_the_table(session, backfill, has_listener):
    if has_listener:
        sa.event.listen(session, "do_orm_execute", lambda _: None)
    backfill(session)

    assert session.execute(sa.select(Order.total, Order.version)).all() == [(5, 2), (5, 2)]


def test_an_update_still_returns_the_loaded_root(session):
    product = session.get(Product, 1)
    if session.get_bind().dialect.update_returning:
        assert session.scalars(restock(Product).returning(Product)).all() == [product]
    else:
        assert session.execute(restock(Product)).rowcount == 1

    assert (product.stock, product.version) == (110, 2)


def test_an_async_session_follows_the_same_rules(tmp_path):
    async def run():
        engine = create_async_engine(f"sqlite+aiosqlite:///{tmp_path}/shop.db")
        Application.service("shop", engine, metadata=sa.MetaData(), roles=[])
        async with engine.begin() as connection:
            await connection.run_sync(Base.metadata.create_all)
        async with AsyncSession(engine) as session:
            with pytest.raises(UnitOfWorkError, match="bulk write of Line"):
                await session.execute(sa.delete(Line))
            session.add(product := Product(id=1, stock=10))
            await session.execute(restock(Product))
            assert (product.stock, product.version) == (110, 2)
        await engine.dispose()

    asyncio.run(run())


def test_whole_roots_can_be_deleted(session):
    session.execute(sa.delete(Order).filter_by(id=2))

    assert session.scalars(sa.select(Order.id)).all() == [1]


def test_a_session_without_an_outbox_checks_no_invariant(app):
    with orm.Session(sa.create_engine(app.engine.url, poolclass=sa.NullPool)) as session:
        assert session.execute(sa.update(Order).values(total=2000)).rowcount == 2
