"""``wait_until_idle`` waits for own events also with a broker, but only for those that are due."""

import datetime as dt
import threading

import pytest

from pragmatic_ddd_app.runtime.own_work import OwnWork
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
def test_an_event_is_awaited_between_its_receipt_and_its_deliveries(engine, monkeypatch):
    is_confirmed = threading.Event()
    may_store = threading.Event()
    mark_sent = OwnWork.mark_sent

    def store_later(*arguments):
        is_confirmed.set()
        may_store.wait(_PATIENCE.total_seconds())
        return mark_sent(*arguments)

    monkeypatch.setattr(OwnWork, "mark_sent", store_later)
    app = on_rocketmq(engine)
    packed = []
    app.subscriber("packing", event_type=Paid)(lambda event: packed.append(event.cents))
    app.create_topics()

    with app:
        pay_and_ship(app)
        eventually(is_confirmed.is_set)
        was_idle = app.wait_until_idle(dt.timedelta(milliseconds=300))
        may_store.set()

        assert not was_idle
        assert app.wait_until_idle(_PATIENCE)
        assert packed == [5]


@pytest.mark.parametrize(
    ("arguments", "options"),
    [
        ({"roles": ["write", "relay"]}, {}),
        ({"settings": {"durable.receive": False}}, {"topic": unique("other")}),
        ({}, {"topic": unique("other")}),
        ({}, {"condition": lambda _: False}),
        ({}, {"delay": dt.timedelta(hours=1)}),
    ],
    ids=["not-consuming", "not-receiving", "other-topic", "condition", "delay"],
)
def test_an_event_that_is_not_due_here_does_not_block(engine, arguments, options):
    app = on_rocketmq(engine, **arguments)
    app.subscriber("packing", event_type=Paid, **options)(lambda _: None)
    app.create_topics(include_consumed=True)

    with app:
        pay_and_ship(app)

        assert app.wait_until_idle(_PATIENCE)
