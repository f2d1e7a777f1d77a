"""The start, ``doctor`` and a session reject the same mappings."""

import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd import DomainError, invariant
from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd_app import AggregateRoot, Application, Versioned
from pragmatic_ddd_sqlalchemy import map_aggregate

pytestmark = pytest.mark.filterwarnings("ignore:.*noload.*:DeprecationWarning")


@pytest.fixture
def base():
    class Base(orm.DeclarativeBase):
        id: orm.Mapped[int] = orm.mapped_column(primary_key=True)

    yield Base
    Base.registry.dispose()


@pytest.fixture
def app(base, new_engine):
    return Application.service("shop", new_engine(), metadata=base.metadata, roles=[])


def order_with_lines(base, app, *, has_invariant=True, **options):
    class Line(base):
        __tablename__ = "lines"
        order_id = orm.mapped_column(sa.ForeignKey("carts.id"))

    class Order(base, Versioned, AggregateRoot):
        __tablename__ = "carts"
        lines = orm.relationship(Line, **options)

        if has_invariant:

            @invariant("at most one line")
            def is_short(self):
                return len(self.lines) <= 1

    base.metadata.create_all(app.engine)
    return Order, Line


def store(app, instance):
    with app.session() as session, session.begin():
        session.add(instance)


def errors_of(app):
    """Return the problems for which the start fails, which must be the errors of ``doctor``."""
    errors = [finding for finding in app.diagnose() if finding.check == "aggregates"]
    with pytest.raises(ConfigurationError) as raised:
        app.start()
    assert raised.value.problems == tuple(f"{error.problem}: {error.fix}" for error in errors)
    return raised.value.problems


@pytest.mark.parametrize("cascade", ["all, delete-orphan", "save-update"])
@pytest.mark.parametrize("lazy", ["noload", None])
def test_the_start_rejects_children_that_an_invariant_would_not_see(base, app, lazy, cascade):
    order_with_lines(base, app, lazy=lazy, cascade=cascade)

    (problem,) = errors_of(app)
    assert problem.startswith('Order.lines has lazy="noload"')


def test_a_session_rejects_them_if_the_application_is_not_started(base, app):
    order, _ = order_with_lines(base, app, lazy="noload")

    with pytest.raises(TypeError, match=r'Order\.lines has lazy="noload"'):
        store(app, order(id=1))


@pytest.mark.parametrize(
    "options", [{"has_invariant": False}, {"info": {"pragmatic_ddd.child": False}}]
)
def test_a_list_that_no_invariant_needs_can_stay_unloaded(base, app, options):
    order, line = order_with_lines(base, app, lazy="noload", cascade="all", **options)

    with app, app.session() as session:
        store(app, order(id=1, lines=[line(id=2)]))
        assert session.get_one(line, 2).order_id == 1


def test_an_invariant_sees_the_children_of_an_eager_list(base, app):
    order, line = order_with_lines(base, app, lazy="selectin", cascade="all")

    def add_line(session: orm.Session) -> None:
        session.get_one(order, 1).lines.append(line())

    with app:
        store(app, order(id=1, lines=[line()]))
        with pytest.raises(DomainError, match="at most one line"):
            app.execute(add_line)


def test_the_start_rejects_one_name_for_two_tables_once(base, app):
    class Order(base, Versioned, AggregateRoot, name="problems.order"):
        __tablename__ = "carts"

    class OldOrder(base, Versioned, AggregateRoot, name="problems.order"):
        __tablename__ = "old_carts"

    (problem,) = errors_of(app)
    assert "have separate tables but the same aggregate name 'problems.order'" in problem


def test_plain_classes_cannot_share_a_name_either(base, app):
    roots = [type(name, (AggregateRoot,), {}, name="problems.order") for name in ("Old", "New")]
    for root in roots:
        columns = sa.Column("id", sa.Integer, primary_key=True), sa.Column("version", sa.Integer)
        map_aggregate(root, sa.Table(root.__name__, base.metadata, *columns))

    (problem,) = errors_of(app)
    assert problem.startswith("New and Old have separate tables")


def test_the_start_rejects_an_id_that_is_not_unique(base, app):
    class Order(base, Versioned, AggregateRoot, name="problems.order"):
        __tablename__ = "carts"
        number: orm.Mapped[int] = orm.mapped_column(primary_key=True)
        id: orm.Mapped[int] = orm.mapped_column()

    (problem,) = errors_of(app)
    assert "Order.id is neither part of the primary key nor unique" in problem
