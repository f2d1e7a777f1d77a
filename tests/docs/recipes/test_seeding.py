"""The recipe for a new subscriber: its totals end up as the shop's, however the seeding races."""

import contextlib
import datetime as dt
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor

import pytest
import redis
import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd import AggregateRoot, DomainEvent
from pragmatic_ddd_app import Application, Router, Versioned
from tests.support import servers
from tests.support.databases import EVERY_DATABASE, own_database
from tests.support.waiting import eventually, holds

pytestmark = pytest.mark.service("redis")

_SETTINGS = {"outbox.poll-interval": "50ms", "durable.poll-interval": "50ms"}


class Base(orm.DeclarativeBase):
    pass


class ItemAdded(DomainEvent, name="shop.order.item-added"):
    cents: int


class Order(Base, Versioned, AggregateRoot, name="shop.order"):
    __tablename__ = "orders"
    id: orm.Mapped[str] = orm.mapped_column(sa.String(40), primary_key=True)
    cents: orm.Mapped[int]


def add_two_items(order_id: str, session: orm.Session) -> None:
    """Both events have the same version."""
    if (order := session.get(Order, order_id)) is None:
        session.add(order := Order(id=order_id, cents=0))
    for cents in (1, 100):
        order.cents += cents
        order.collect_event(ItemAdded(aggregate_id=order_id, cents=cents))


class Services:
    """A running shop, and the recipe's reporting service, whose handler waits for ``gate``."""

    def __init__(self, recipe, shop, reports_engine, name):
        self.recipe = recipe
        self.shop = shop
        self.gate = threading.Event()
        self.gate.set()
        self.calls = []
        self.after_response = lambda order_id: None
        router = Router()

        @router.subscriber("order-totals", topic=f"{name}-shop")
        def add_item(event: recipe.ItemAdded, session: orm.Session) -> None:
            self.calls.append(event.aggregate_id)
            assert self.gate.wait(30)
            recipe.add_item(event, session)

        self.reports = _service(
            f"{name}-reports", reports_engine, recipe.metadata, routers=[router]
        )
        recipe.shop_api.total_and_version = self._total_and_version

    def _total_and_version(self, order_id):
        with self.shop.session() as session:
            order = session.get(Order, order_id)
            response = order.cents, order.version
        self.after_response(order_id)
        return response

    def buy(self, order_id):
        self.shop.execute(add_two_items, order_id)

    def seed(self, order_id):
        self.reports.execute(self.recipe.seed_total, order_id)

    def wait_for_handled(self, count):
        done = sa.text("SELECT count(*) FROM durable_delivery WHERE status = 'DONE'")
        eventually(lambda: _rows(self.reports, done) == [(count,)], lambda: self.calls)

    def assert_equal_totals(self):
        totals = sa.select(*self.recipe.totals.c["order_id", "cents"])
        assert _rows(self.reports, totals) == _rows(self.shop, sa.select(Order.id, Order.cents))


def _rows(app, query):
    with app.engine.connect() as connection:
        return sorted(map(tuple, connection.execute(query)))


def _service(name, engine, metadata, **options):
    broker = servers.redis_url()
    app = Application.service(
        name, engine, metadata=metadata, broker=broker, topic=name, settings=_SETTINGS, **options
    )
    metadata.create_all(engine)
    return app


@pytest.fixture(params=EVERY_DATABASE[1:])
def services(request, import_guide, tmp_path, caplog):
    recipe = import_guide("recipes", "Give a new subscriber another service's history")
    name = f"seeding-{uuid.uuid4().hex}"
    with contextlib.ExitStack() as stack:
        client = stack.enter_context(redis.Redis.from_url(servers.redis_url()))
        stack.callback(lambda: [client.delete(key) for key in client.scan_iter(f"*{name}*")])
        shop_engine = sa.create_engine(f"sqlite:///{tmp_path}/shop.db")
        stack.callback(shop_engine.dispose)
        engine = sa.create_engine(stack.enter_context(own_database(request.param, tmp_path)))
        stack.callback(engine.dispose)
        shop = _service(f"{name}-shop", shop_engine, Base.metadata, events=[ItemAdded])
        with shop_engine.begin() as connection:  # orders whose events are long gone
            old_orders = [{"id": f"order-{n}", "cents": 5000, "version": 7} for n in range(10)]
            connection.execute(sa.insert(Order), old_orders)
        services = Services(recipe, shop, engine, name)
        stack.enter_context(services.reports)
        stack.enter_context(shop)
        stack.callback(services.gate.set)
        yield services
    assert not caplog.get_records("call")


def test_each_order_of_seeding_and_handling_gives_the_shops_totals(services):
    # The events are handled before the seeding.
    services.buy("order-0")
    services.wait_for_handled(2)
    services.seed("order-0")

    # The seeding includes events that are handled afterwards.
    services.gate.clear()
    services.buy("order-1")
    services.seed("order-1")
    services.gate.set()
    services.wait_for_handled(4)

    # The order changes after the shop's response, and its event arrives before the seeding commits.
    def buy_meanwhile(order_id):
        calls = len(services.calls)
        services.buy(order_id)
        eventually(lambda: len(services.calls) > calls)
        # The second event's call begins only if the first one has not waited for the row's lock.
        assert not holds(lambda: len(services.calls) > calls + 1, dt.timedelta(seconds=0.2))

    services.after_response = buy_meanwhile
    services.seed("order-2")  # has no row yet
    services.wait_for_handled(6)
    services.seed("order-0")
    services.wait_for_handled(8)
    services.after_response = lambda order_id: None

    # All orders are seeded twice under traffic, which also creates new orders.
    with ThreadPoolExecutor(1) as pool:
        traffic = [pool.submit(services.buy, f"order-{n % 12}") for n in range(3, 39)]
        for n in [*range(3, 10), *range(3, 10)]:
            services.seed(f"order-{n}")
    services.wait_for_handled(8 + 2 * len([purchase.result() for purchase in traffic]))

    services.assert_equal_totals()
