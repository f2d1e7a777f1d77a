"""The warning for an aggregate whose events go to several topics. No broker is contacted."""

import pytest
import sqlalchemy as sa

from pragmatic_ddd import Job
from pragmatic_ddd.ports import ITopicResolver
from tests.adapters.app.shop import Base, Order, Paid, Shipped, an_app, column
from tests.support import servers
from tests.support.warning_codes import warning_codes

SPLIT = {"event.topic.app.order.paid": "payments"}


class PaymentsOnly(ITopicResolver):
    def resolve(self, event_type, *, subscriber=None):
        return {Paid.event_type: "payments"}[event_type]


@pytest.fixture
def new_writer(tmp_path):
    engine = sa.create_engine(f"sqlite:///{tmp_path}/shop.db")

    def new(**arguments):
        defaults = {"broker": servers.redis_url(), "topic": "orders", "roles": []}
        app = an_app(engine, **(defaults | arguments))
        Base.metadata.create_all(engine)
        return app

    yield new
    engine.dispose()


def pay_and_ship(app, order_id=1):
    with app.session() as session, session.begin():
        session.add(Order(id=order_id).pay(5).ship())


def test_two_topics_for_one_aggregate_are_reported_once(new_writer, caplog):
    app = new_writer(settings=SPLIT)

    pay_and_ship(app, 1)
    pay_and_ship(app, 2)

    assert warning_codes(caplog) == ["aggregate-on-several-topics"]


@pytest.mark.parametrize(
    "arguments",
    [
        {"settings": SPLIT | {"event.topic.app.order.shipped": "payments"}},
        {"settings": SPLIT, "formats": {"payments": lambda _: None}},
        {"settings": SPLIT, "broker": servers.rabbitmq_url()},
        {"settings": SPLIT, "broker": None, "topic": None},
    ],
    ids=["one other topic", "a foreign format", "shared queues", "no broker"],
)
def test_topics_that_cannot_reorder_its_events_are_not_reported(new_writer, caplog, arguments):
    pay_and_ship(new_writer(**arguments))

    assert warning_codes(caplog) == []


class Pack(Job, name="topic-check.pack"):
    pass


def test_a_job_that_an_aggregate_collects_may_have_its_own_topic(new_writer, caplog):
    app = new_writer(events=[Paid, Pack], settings={"event.topic.topic-check.pack": "jobs"})
    app.subscriber("packing", event_type=Pack)(lambda _: None)
    order = Order(id=1).pay(5)
    order.collect_event(Pack(aggregate_id=1))

    with app.session() as session, session.begin():
        session.add(order)

    assert warning_codes(caplog) == []


def test_events_without_a_version_are_not_compared(new_writer, caplog):
    app = new_writer(settings=SPLIT)

    with app.session() as session, session.begin():
        recorder = app.outbox.recorder(session)
        recorder.record("import", "1", Paid(aggregate_id="1", cents=5))
        recorder.record("import", "1", Shipped(aggregate_id="1"))

    assert warning_codes(caplog) == []


def test_a_resolver_that_raises_does_not_fail_the_commit(new_writer):
    app = new_writer(topic=PaymentsOnly())

    pay_and_ship(app)

    assert column(app.engine, "SELECT count(*) FROM outbox_message") == [2]
