"""The row of a root without a version is locked before its events are stored."""

import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd_app import AggregateRoot, Application, DomainEvent
from tests.support.databases import EVERY_DATABASE, own_database


class Viewed(DomainEvent, name="locks.page.viewed"):
    pass


class Base(orm.DeclarativeBase):
    pass


class Page(Base, AggregateRoot, name="locks.page"):
    __tablename__ = "pages"
    __mapper_args__ = {"polymorphic_on": "kind", "polymorphic_identity": "page"}  # noqa: RUF012  # SQLAlchemy's
    id = orm.mapped_column(sa.Integer, primary_key=True)
    kind = orm.mapped_column(sa.String(10))
    title = orm.mapped_column(sa.String(10))


class Article(Page):
    __tablename__ = "articles"
    __mapper_args__ = {"polymorphic_identity": "article"}  # noqa: RUF012  # as above
    id = orm.mapped_column(sa.ForeignKey("pages.id"), primary_key=True)
    body = orm.mapped_column(sa.String(10))


@pytest.fixture(params=EVERY_DATABASE[1:])
def app(request, tmp_path):
    with own_database(request.param, tmp_path) as url:
        app = Application.service(
            "site", sa.create_engine(url), metadata=Base.metadata, events=[Viewed], roles=[]
        )
        Base.metadata.create_all(app.engine)
        with app.session() as session:
            session.add(Article(id=1))
            session.commit()
        yield app
        app.engine.dispose()


def change_nothing(session, page):
    pass


def change_the_subclass(session, page):
    page.body = "new"


def roll_back_a_flush(session, page):
    with session.begin_nested() as savepoint:
        page.body = "new"
        session.flush()
        savepoint.rollback()


@pytest.mark.parametrize("change", [change_nothing, change_the_subclass, roll_back_a_flush])
def test_the_row_is_locked_when_the_events_are_inserted(app, change):
    free_rows = []

    @sa.event.listens_for(app.engine, "before_cursor_execute")
    def try_to_lock(_connection, _cursor, statement, *_):
        if "INSERT INTO outbox_message" in statement:
            with app.engine.connect() as other:
                query = sa.select(Page.id).with_for_update(skip_locked=True)
                free_rows.append(other.scalars(query).all())

    with app.session() as session:
        page = session.get_one(Article, 1)
        page.collect_event(Viewed(aggregate_id=page.id))
        change(session, page)
        session.commit()

    assert free_rows == [[]]


def test_a_root_that_is_written_anyway_needs_no_further_statement(app):
    statements = []
    with app.session() as session:
        sa.event.listen(app.engine, "before_cursor_execute", lambda *a: statements.append(a[2]))
        page = Page(id=2)
        session.add(page)
        session.flush()
        page.collect_event(Viewed(aggregate_id=page.id))
        session.commit()

    assert not [statement for statement in statements if "FROM pages" in statement]
