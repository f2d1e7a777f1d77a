"""``check_stored=True``: each commit reads its aggregates back."""

import contextlib
import datetime as dt
import functools
import gc
import re
import shutil
from decimal import Decimal
from pathlib import Path

import attrs
import pytest
import sqlalchemy as sa
from cryptography.fernet import Fernet
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import (
    DeclarativeBase,
    Mapped,
    Session,
    column_property,
    mapped_column,
    sessionmaker,
)

from pragmatic_ddd import AggregateRoot, DomainEvent, Entity
from pragmatic_ddd_app import Application, Router
from pragmatic_ddd_pytest import OutboxTester
from pragmatic_ddd_sqlalchemy import Versioned, map_aggregate
from tests.support.databases import EVERY_DATABASE, own_database

_CIPHER = Fernet(Fernet.generate_key())
_ROUNDED = r"price is Decimal\('2.255'\), but would be loaded as Decimal\('2.2[56]'\)"

on_every_database = pytest.mark.parametrize("database", EVERY_DATABASE, indirect=True)
on_postgresql = pytest.mark.parametrize("database", EVERY_DATABASE[1:2], indirect=True)


class Encrypted(sa.TypeDecorator):
    impl = sa.Text
    cache_ok = True

    def process_bind_param(self, value, dialect):
        return value and _CIPHER.encrypt(value.encode()).decode()

    def process_result_value(self, value, dialect):
        return value and _CIPHER.decrypt(value).decode()


class Lowercase(sa.TypeDecorator):
    impl = sa.String(40)
    cache_ok = True

    def process_bind_param(self, value, dialect):
        return value and value.lower()


class Wrapping:
    """A value without ``__eq__``."""

    def __init__(self, color):
        self.color = color


class Base(DeclarativeBase): ...


class Product(Base, Versioned, AggregateRoot, name="stored.product"):
    __tablename__ = "products"
    __transient__ = ("scratch",)
    id: Mapped[int] = mapped_column(primary_key=True)
    price = mapped_column(sa.Numeric(12, 2))
    weight = mapped_column(sa.Float(24))
    stock = mapped_column(sa.Integer, default=7)
    shelf = mapped_column(sa.String(10), server_default="A1")
    edits = mapped_column(sa.Integer, default=0, onupdate=sa.text("edits + 1"))
    listed_at = mapped_column(sa.DateTime)
    details = mapped_column(sa.JSON)
    secret = mapped_column(Encrypted, deferred=True, deferred_raiseload=True)
    wrapping = mapped_column(sa.PickleType)
    size = mapped_column(sa.Enum("small", "large", native_enum=False))
    code = mapped_column(Lowercase)
    email = mapped_column(Lowercase, info={"pragmatic_ddd.check_stored": False})
    double_stock = column_property(stock * 2, expire_on_flush=False)

    @functools.cached_property
    def token(self):
        return dt.datetime.now(dt.UTC)


class Line(Entity):
    id: int
    price: Decimal


class Basket(AggregateRoot, name="stored.basket"):
    id: int
    lines: list[Line] = attrs.field(factory=list)


class Voucher(AggregateRoot, name="stored.voucher"):
    """Mapped imperatively, and without a version."""

    id: int
    details: dict


class PriceSet(DomainEvent, name="stored.price-set"): ...


def _id_column():
    return sa.Column("id", sa.Integer, primary_key=True, autoincrement=False)


_baskets = sa.Table(
    "baskets", Base.metadata, _id_column(), sa.Column("version", sa.Integer, nullable=False)
)
_lines = sa.Table(
    "basket_lines",
    Base.metadata,
    _id_column(),
    sa.Column("basket_id", sa.ForeignKey("baskets.id"), nullable=False),
    sa.Column("position", sa.Integer, nullable=False),
    sa.Column("price", sa.Numeric(12, 2), nullable=False),
)
_vouchers = sa.Table("vouchers", Base.metadata, _id_column(), sa.Column("details", sa.JSON))
map_aggregate(Basket, _baskets, children={Line: _lines})
Base.registry.map_imperatively(Voucher, _vouchers)

router = Router()


@router.subscriber("pricing")
def set_price(event: PriceSet, session: Session):
    session.add(Product(price=Decimal("2.255")))


def an_app(engine):
    return Application.service("shop", engine, metadata=Base.metadata, routers=[router])


@pytest.fixture
def anyio_backend():
    return "asyncio"


@pytest.fixture(scope="module")
def engines(tmp_path_factory):
    """Create each database once."""
    with contextlib.ExitStack() as stack:

        @functools.cache
        def engine_of(name):
            url = stack.enter_context(own_database(name, tmp_path_factory.mktemp("db")))
            engine = sa.create_engine(url)
            stack.callback(engine.dispose)
            an_app(engine)
            Base.metadata.create_all(engine)
            return engine

        yield engine_of


@pytest.fixture
def database(request):
    return getattr(request, "param", "sqlite")


@pytest.fixture
def app(engines, database):
    app = an_app(engines(database))
    yield app
    app.store.close()
    with app.engine.begin() as connection:
        for table in (Product.__table__, _lines, _baskets, _vouchers):
            connection.execute(table.delete())


def store(app, aggregate):
    with app.unit_of_work() as work:
        work.add(aggregate)
        work.commit()


@contextlib.contextmanager
def fails(app, message, **options):
    with (
        pytest.raises(AssertionError, match=message),
        OutboxTester(app, check_stored=True, **options) as outbox,
    ):
        yield outbox


@on_every_database
def test_a_rounded_value_is_reported_with_its_id_and_the_fix(app):
    with fails(app, rf"^Product.{_ROUNDED} \(id 4\): .*\"pragmatic_ddd.check_stored\": False"):
        store(app, Product(id=4, price=Decimal("2.255")))


def test_nothing_is_checked_by_default(app, outbox_tester):
    outbox_tester(app)
    store(app, Product(price=Decimal("2.255")))


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("listed_at", dt.datetime(2030, 1, 1, tzinfo=dt.UTC)),
        ("details", {1: "an integer key"}),
        ("details", {"tuple": (1, 2)}),
        ("price", 2.255),
        ("code", "ABC"),
    ],
)
def test_an_update_that_a_column_changes_is_reported(app, name, value):
    store(app, Product(id=1))
    with fails(app, f"Product.{name} is "), app.session() as session, session.begin():
        setattr(session.get(Product, 1), name, value)


def test_a_value_that_cannot_be_loaded_is_reported(app):
    with fails(app, r"Product cannot be loaded \(id 1\): LookupError"):
        store(app, Product(id=1, size="huge"))


def test_a_child_is_checked(app):
    with fails(app, rf"^Line.{_ROUNDED} \(id 2\)"):
        store(app, Basket(id=1, lines=[Line(id=2, price=Decimal("2.255"))]))


def test_an_attribute_without_a_column_is_reported(app):
    voucher = Voucher(id=1, details={})
    voucher.owner = "ann"
    with fails(app, "^Voucher.owner is 'ann', but would be missing .*__transient__"):
        store(app, voucher)


def test_an_attribute_that_other_code_attaches_is_reported(app):
    store(app, Product(id=1, details={}))
    message = r"^Product\.note is 'fragile', but would be missing after loading[^\n]*$"
    with fails(app, message), app.session() as session, session.begin():
        product = session.get(Product, 1)
        product.details["new"] = 1  # this one is stored
        product.note = "fragile"


def test_an_aggregate_is_checked_after_its_last_reference_is_gone(app):
    with fails(app, _ROUNDED), Session(app.engine) as session, session.begin():
        with session.begin_nested():
            session.add(Product(price=Decimal("2.255")))
        gc.collect(0)


def test_each_commit_of_a_session_from_an_attached_factory_is_checked(app):
    sessions = sessionmaker(app.engine)
    app.outbox.attach(sessions)
    with fails(app, _ROUNDED), sessions() as session:
        session.execute(sa.update(Product).values(stock=1))
        session.commit()
        session.execute(sa.text("SELECT id FROM products"))
        session.add(Product(price=Decimal("2.255")))
        session.commit()


@on_every_database
@pytest.mark.parametrize("is_joined", [False, True])
def test_the_commit_of_a_handler_is_checked_and_not_retried(app, is_joined):
    with contextlib.ExitStack() as stack:
        connection = None
        if is_joined:
            connection = stack.enter_context(app.engine.connect())
            connection.begin()
        with fails(app, _ROUNDED, connection=connection) as outbox:
            outbox.deliver(PriceSet(aggregate_id="1"), raise_errors=False)
            failures = outbox.retries + outbox.dead_letters
    assert failures == []


@pytest.mark.anyio
@pytest.mark.parametrize("is_joined", [False, True])
async def test_an_async_commit_is_checked(app, is_joined):
    engine = create_async_engine(app.engine.url.set(drivername="sqlite+aiosqlite"))
    async_app = Application.service("shop", engine, metadata=Base.metadata, events=[PriceSet])
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(engine.dispose)
        connection = None
        if is_joined:
            connection = await stack.enter_async_context(engine.connect())
            await connection.begin()
        with fails(async_app, _ROUNDED, connection=connection):
            async with async_app.unit_of_work() as work:
                work.add(Product(price=Decimal("2.255")))
                await work.commit()


@on_every_database
def test_a_correct_mapping_passes(app, outbox_tester):
    outbox_tester(app, check_stored=True)
    product = Product(
        price=Decimal("2.5"),
        weight=1.2345649,
        details={"sizes": [1, 2]},
        secret="recipe",
        wrapping=Wrapping("red"),
        email="Ann@example.com",
    )
    product.scratch = product.token
    store(app, product)
    store(app, Basket(id=1, lines=[Line(id=2, price=Decimal("2.25"))]))

    with app.session() as session, session.begin():
        product = session.scalars(sa.select(Product)).one()
        product.stock = Product.stock + 1


def test_a_value_that_is_corrected_after_a_savepoint_passes(app, outbox_tester):
    outbox_tester(app, check_stored=True)
    with app.session() as session, session.begin():
        product = Product(price=Decimal("2.255"))
        with session.begin_nested():
            session.add(product)
            session.flush()
        product.price = Decimal("2.26")


@pytest.mark.parametrize(
    "statement",
    [
        sa.update(Product).values(stock=1).execution_options(synchronize_session=False),
        sa.update(Product.__table__).values(stock=1),
        sa.text("UPDATE products SET stock = 1"),
    ],
    ids=["orm", "core", "text"],
)
def test_an_update_statement_of_the_session_passes(app, outbox_tester, statement):
    outbox_tester(app, check_stored=True)
    with app.session() as session, session.begin():
        session.add(Product())
        session.flush()
        session.execute(statement)


@on_postgresql
def test_aggregates_that_were_only_read_may_be_changed_concurrently(app, outbox_tester):
    outbox_tester(app, check_stored=True)
    store(app, Product(id=1, details={}))
    store(app, Basket(id=1, lines=[Line(id=2, price=Decimal(1))]))
    store(app, Voucher(id=1, details={}))

    with app.session() as session, session.begin():
        read = [session.get(kind, 1) for kind in (Product, Basket, Voucher)]
        with app.session() as rival, rival.begin():
            rival.get(Product, 1).details = {"new": 1}
            rival.get(Line, 2).price = Decimal(2)
            rival.get(Voucher, 1).details = {"new": 1}
        assert read[0].details == {}


def test_pytest_fails_the_test_although_errors_and_warnings_are_ignored(
    tmp_path, monkeypatch, capsys
):
    suite = shutil.copy(Path(__file__).parent / "programs" / "check_stored_suite.py", tmp_path)
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    options = [
        "-Wignore",
        "--tb=short",
        "--capture=no",
        "--assert=plain",
        "--import-mode=importlib",
    ]
    # These plugins act on the whole process, which belongs to the outer run.
    disabled = ["-pno:faulthandler", "-pno:unraisableexception", "-pno:threadexception"]

    # In this process, because a new interpreter would take longer than all the other tests.
    pytest.main([suite, *options, *disabled, "-ppragmatic_ddd_pytest"])

    output = capsys.readouterr().out
    assert "1 failed, 1 passed, 1 error" in output
    assert re.search(r"FAILED \S*::test_in_the_test", output)
    assert "Order.note is 'in the test'" in output
    assert "Order.note is 'in the teardown'" in output
