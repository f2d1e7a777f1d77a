import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd import AggregateRoot
from pragmatic_ddd.errors import SubscriptionError
from pragmatic_ddd_app import Retry, Router
from tests.adapters.sqlalchemy.read_models.journal import (
    OUTBOX,
    TOTALS,
    Note,
    add_note,
    run,
    service,
)
from tests.support.durable.service import Echo, Step, an_app, notes, record, rows


class Shop(orm.DeclarativeBase):
    pass


class Line(Shop):
    __tablename__ = "lines"
    order_id: orm.Mapped[int] = orm.mapped_column(sa.ForeignKey("orders.id"), primary_key=True)
    report_id: orm.Mapped[int] = orm.mapped_column(sa.ForeignKey("reports.id"))


class Order(Shop, AggregateRoot, name="read-models.order"):
    __tablename__ = "orders"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    lines: orm.Mapped[list[Line]] = orm.relationship()


REPORTS = sa.Table("reports", Shop.metadata, sa.Column("id", sa.Integer, primary_key=True))
BROKER = {"broker": "redis://127.0.0.1:1", "topic": "shop", "group": "shop"}


def unstarted(**arguments):
    defaults = {"metadata": sa.MetaData(), "archive": True}
    return an_app(sa.create_engine("sqlite://"), **(defaults | arguments))


@pytest.mark.parametrize(
    ("arguments", "options", "problem"),
    [
        ({"archive": False}, {}, "archive=True"),
        ({}, {"tables": []}, r"as in tables=\[Revenue\]"),
        ({}, {"tables": Note}, "tables must list"),
        ({}, {"tables": [Note, "totals"]}, "tables must list"),
        ({}, {"tables": [OUTBOX]}, "belongs to the library"),
        ({}, {"tables": [Order, Line]}, "orders, which belongs to the aggregate Order"),
        ({}, {"tables": [REPORTS]}, "to which lines has a foreign key"),
        (BROKER, {"topic": "billing"}, "another service's topic, billing"),
    ],
)
def test_read_model_that_cannot_be_rebuilt_is_rejected(arguments, options, problem):
    app = unstarted(**arguments)

    with pytest.raises(SubscriptionError, match=problem):
        app.read_model("journal", **({"tables": [Note]} | options))(add_note)


@pytest.mark.parametrize(
    ("declare", "problem"),
    [
        (lambda app: app.read_model("copy", tables=[Note]), "would delete the rows of"),
        (lambda app: app.subscriber("journal", event_type=Echo), "all handlers of this name"),
        (lambda app: app.subscriber("mail", topic="billing"), "another service's topic"),
    ],
)
def test_later_declaration_that_conflicts_is_rejected(declare, problem):
    app = unstarted(**BROKER)
    app.read_model("journal", tables=[Note])(add_note)
    app.subscriber("unrelated", event_type=Echo, topic="billing")(add_note)

    with pytest.raises(SubscriptionError, match=problem):
        declare(app)(add_note)


def test_only_a_read_model_adds_its_table():
    router = Router()
    app = unstarted(routers=[router])
    router.subscriber("mail")(add_note)
    before = {table.name for table in app.tables}

    router.read_model("journal", tables=[Note])(add_note)

    assert {table.name for table in app.tables} - before == {"durable_read_model"}


def test_table_of_a_child_entity_is_rejected_by_the_start():
    def deploy():
        app = unstarted()
        app.read_model("journal", tables=[Line])(add_note)
        app.start()

    with pytest.raises(SubscriptionError, match="lines, which belongs to the aggregate Order"):
        deploy()


def test_handler_needs_a_session(new_engine):
    app = service(new_engine(), lambda _: None, event_type=Step)

    with pytest.raises(SubscriptionError, match="take the session as a parameter"):
        app.start()


@pytest.mark.parametrize(
    ("effect", "problem"),
    [
        (lambda app, session: record(app, session, "b1", Echo), "cannot raise or schedule"),
        (lambda app, _: app.messenger.send("news", None), "cannot broadcast"),
        (lambda _, session: session.execute(sa.insert(TOTALS)), "changes table totals"),
        (lambda _, session: session.add(Line(order_id=1)), "changes table lines"),
        (lambda _, session: session.execute(sa.delete(Line)), "changes table lines"),
    ],
)
def test_effect_that_a_rebuild_would_repeat_fails_the_attempt(
    database, new_engine, effect, problem
):
    def handle(event: Step, session: orm.Session) -> None:
        effect(app, session)
        add_note(event, session)

    app = service(new_engine(), handle, retry=Retry(attempts=1))
    run(app, "a1")

    [(error,)] = rows(database, "SELECT last_error FROM durable_delivery WHERE status = 'FAILED'")
    assert problem in error
    assert notes(database) == []
    assert rows(database, "SELECT count(*) FROM outbox_message") == [(1,)]
