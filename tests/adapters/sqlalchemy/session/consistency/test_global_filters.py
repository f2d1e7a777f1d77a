"""A global filter that hides a root does not hide it, or its children, from the commit."""

import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd.errors import BrokenRuleAggregateError
from pragmatic_ddd_app import AggregateRoot, Application, Versioned, invariant
from pragmatic_ddd_sqlalchemy import stored_state
from tests.support.databases import EVERY_DATABASE, own_database


class Base(orm.DeclarativeBase):
    pass


class Hideable:
    is_hidden = orm.mapped_column(sa.Boolean, default=False)


class Line(Base, Hideable):
    __tablename__ = "order_lines"
    id = orm.mapped_column(sa.Integer, primary_key=True)
    order_id = orm.mapped_column(sa.ForeignKey("orders.id"))
    price = orm.mapped_column(sa.Integer)


class Tag(Base):
    __tablename__ = "tags"
    id = orm.mapped_column(sa.Integer, primary_key=True)


links = sa.Table(
    "links",
    Base.metadata,
    sa.Column("order_id", sa.ForeignKey("orders.id")),
    sa.Column("tag_id", sa.ForeignKey("tags.id")),
)


class Order(Base, Hideable, Versioned, AggregateRoot, name="filters.order"):
    __tablename__ = "orders"
    id = orm.mapped_column(sa.Integer, primary_key=True)
    lines = orm.relationship(Line, cascade="all, delete-orphan")
    tags = orm.relationship(Tag, secondary=links)
    line_count = orm.column_property(
        sa.select(sa.func.count(Line.id)).where(Line.order_id == id).scalar_subquery()  # noqa: A003  # the column
    )

    @invariant("is too expensive")
    def within_limit(self):
        return sum(line.price for line in self.lines) <= 1000


def hide(execution):
    is_load = execution.is_column_load or execution.is_relationship_load
    if execution.is_select and not (is_load or execution.execution_options.get("show_all")):
        execution.statement = execution.statement.options(
            *(
                orm.with_loader_criteria(kind, ~kind.is_hidden, include_aliases=True)
                for kind in (Order, Line)
            )
        )


@pytest.fixture(params=EVERY_DATABASE)
def app(request, tmp_path):
    with own_database(request.param, tmp_path) as url:
        app = Application.service("shop", sa.create_engine(url), metadata=sa.MetaData(), roles=[])
        Base.metadata.create_all(app.engine)
        with app.session() as session:
            lines = [Line(id=1, price=600), Line(id=2, price=0, is_hidden=True)]
            session.add(Order(id=1, lines=lines, tags=[Tag(id=1)]))
            session.add(Order(id=2, is_hidden=True, lines=[Line(id=3, price=600)]))
            session.commit()
        sa.event.listen(orm.Session, "do_orm_execute", hide)
        yield app
        sa.event.remove(orm.Session, "do_orm_execute", hide)
        app.engine.dispose()


def test_a_root_that_a_command_hides_is_returned_with_its_visible_children(app):
    def delete(session: orm.Session) -> Order:
        order = session.get_one(Order, 1)
        order.is_hidden = True
        return order

    order = app.execute(delete)

    assert [line.id for line in order.lines] == [1]
    assert [tag.id for tag in order.tags] == [1]
    assert order.line_count > 0


@pytest.mark.parametrize("is_expunged", [False, True])
def test_the_invariant_of_a_root_that_is_being_hidden_sees_its_children(app, is_expunged):
    with app.session() as session:
        order = session.get_one(Order, 1)
        order.is_hidden = True
        order.lines.append(Line(id=9, price=900))
        if is_expunged:
            session.flush()
            session.expunge_all()

        with pytest.raises(BrokenRuleAggregateError):
            session.commit()


def test_a_hidden_root_is_checked_and_advanced_when_its_child_changes(app):
    def set_price(price: int, session: orm.Session) -> None:
        session.get_one(Line, 3).price = price

    with pytest.raises(BrokenRuleAggregateError):
        app.execute(set_price, 1500)
    app.execute(set_price, 700)

    with app.engine.connect() as connection:
        assert connection.scalar(sa.select(Order.version).filter_by(id=2)) == 2


def test_the_stored_state_of_a_hidden_root_is_found(app):
    with app.session() as session:
        order = session.get_one(Order, 2, execution_options={"show_all": True})
        order.is_hidden = False

        stored = stored_state(order)

        assert stored.is_hidden
        assert [line.id for line in stored.lines] == [3]
