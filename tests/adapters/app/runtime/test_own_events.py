"""``wait_until_idle`` waits for the events that return through the broker, and for no others."""

import datetime as dt
import threading

import pytest

from pragmatic_ddd.application.durable.intake import Intake
from tests.adapters.app.shop import Order, Paid, an_app, database
from tests.support import servers
from tests.support.databases import EVERY_DATABASE
from tests.support.shops.rocketmq import unique
from tests.support.waiting import eventually

pytestmark = pytest.mark.service("rocketmq")

_PATIENCE = dt.timedelta(seconds=60)


@pytest.fixture
def engine(request, tmp_path):
    with database(getattr(request, "param", "sqlite"), tmp_path) as engine:
        yield engine


def on_rocketmq(engine, **arguments):
    name = unique("own")
    broker = f"rocketmq://{servers.rocketmq_name_server()}"
    return an_app(engine, broker=broker, topic=name, group=name, **arguments)


def pay_and_ship(app):
    with app.session() as session, session.begin():
        session.add(Order(id=1).pay(5).ship())  # Shipped has no subscriber


@pytest.mark.parametrize("engine", EVERY_DATABASE, indirect=True)
def test_an_event_on_the_broker_is_awaited(engine, monkeypatch):
    may_arrive = threading.Event()
    store = Intake.store

    def store_later(intake, events):
        may_arrive.wait(_PATIENCE.total_seconds())
        return store(intake, events)

    def is_sent():
        backlog = app.store.backlog()
        return not (backlog.pending or backlog.processing)

    monkeypatch.setattr(Intake, "store", store_later)
    app = on_rocketmq(engine)
    packed = []
    app.subscriber("packing", event_type=Paid)(lambda event: packed.append(event.cents))
    app.create_topics()

    with app:
        pay_and_ship(app)
        eventually(is_sent)
        was_idle = app.wait_until_idle(dt.timedelta(milliseconds=300))
        may_arrive.set()

        assert not was_idle
        assert app.wait_until_idle(_PATIENCE)
        assert packed == [5]


@pytest.mark.parametrize(
    ("arguments", "options"),
    [
        ({"roles": ["write", "relay"]}, {}),
        ({"settings": {"durable.receive": False}}, {}),
        ({}, {"topic": unique("other")}),
        ({}, {"condition": lambda _: False}),
        ({}, {"delay": dt.timedelta(hours=1)}),
    ],
    ids=["not-consuming", "not-receiving", "other-topic", "condition", "delay"],
)
def test_an_event_that_is_not_handled_here_does_not_block(engine, arguments, options):
    app = on_rocketmq(engine, **arguments)
    app.subscriber("packing", event_type=Paid, **options)(lambda _: None)
    app.create_topics()

    with app:
        pay_and_ship(app)

        assert app.wait_until_idle(_PATIENCE)
