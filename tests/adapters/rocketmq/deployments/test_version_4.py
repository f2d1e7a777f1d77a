"""From an aggregate to a subscriber on RocketMQ 4.9."""

import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd import AggregateRoot
from pragmatic_ddd_app import Application
from pragmatic_ddd_rocketmq.pull.source import PullSource
from pragmatic_ddd_sqlalchemy import Versioned
from tests.adapters.rocketmq.deployments.group import MARKS, Group, repeating, wait_for
from tests.services.rocketmq import VERSION_4
from tests.services.rocketmq_cluster import disposable_cluster
from tests.support.shops.events import OrderPaid

pytestmark = MARKS


class Base(orm.DeclarativeBase):
    pass


class Order(Base, Versioned, AggregateRoot, name="deployments.order"):
    __tablename__ = "orders"
    id: orm.Mapped[str] = orm.mapped_column(primary_key=True)
    total: orm.Mapped[int] = orm.mapped_column(default=-1)

    def pay(self, total):
        self.total = total
        self.collect_event(OrderPaid(aggregate_id=self.id, total=total))


@pytest.fixture
def group(tmp_path):
    with disposable_cluster(tmp_path, VERSION_4) as cluster:
        cluster.add_broker("broker-a")
        with Group(cluster) as group:
            yield group


@pytest.fixture
def receivers(monkeypatch):
    """The sources that have stored events. Any member may then run the subscriber."""
    sources = set()
    acknowledge = PullSource.acknowledge

    def record(source, messages):
        sources.add(source)
        acknowledge(source, messages)

    monkeypatch.setattr(PullSource, "acknowledge", record)
    return sources


def an_application(group, name, /, **options):
    cluster = group.cluster
    url = f"sqlite:///{cluster.folder / name}.db?timeout=30"
    metadata = sa.MetaData()
    application = Application.service(
        name,
        sa.create_engine(url, poolclass=sa.NullPool),
        metadata=metadata,
        events=[OrderPaid],
        broker=f"rocketmq://{cluster.name_server.address}",
        topic=group.topic,
        **options,
    )
    metadata.create_all(application.engine)
    return application


def _worker(group):
    worker = an_application(group, "warehouse", group=group.name)
    subscribe = worker.subscriber("journal", event_type=OrderPaid, topic=group.topic)
    subscribe(lambda event: group.record("any", event))
    return worker


def test_durable_subscribers_survive_handovers_and_broker_restarts(
    group, receivers, record_property
):
    shop = an_application(group, "shop")
    Base.metadata.create_all(shop.engine)
    broker = group.cluster.brokers["broker-a"]

    def pay():
        with orm.Session(shop.engine) as session, session.begin():
            for aggregate in group.aggregates:
                order = session.get(Order, aggregate) or Order(id=aggregate)
                session.add(order)
                order.pay(group.rounds)
        group.rounds += 1

    def wait_for_both_members():
        receivers.clear()
        return wait_for(lambda: len(receivers) == 2, "both members to receive", 120)

    with shop, _worker(group):
        with repeating(pay):
            group.wait_for_readers("any")
            with _worker(group):
                wait_for_both_members()
                for end in (broker.stop, broker.kill):
                    end()
                    broker.start()
                    record_property(f"seconds after {end.__name__}", wait_for_both_members())
                    group.wait_for_readers("any", seconds=120)
            record_property("handover seconds", group.wait_for_readers("any"))

        assert group.verify() == 0
        group.wait_until_committed()
    record_property("events", len(group.journal))
