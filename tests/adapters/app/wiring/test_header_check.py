"""A commit accepts only headers that the broker can carry."""

import bisect
import secrets

import pytest
import sqlalchemy as sa

from pragmatic_ddd import Job
from pragmatic_ddd.errors import EventSerializationError
from pragmatic_ddd_app import JavaFormat, Router, enqueue
from tests.adapters.app.shop import Base, Order, Paid, an_app, column
from tests.support import servers
from tests.support.brokers.catalogue import broker
from tests.support.waiting import eventually

KIB = 1024


class Pack(Job, name="header-check.pack"):
    pass


def headers_of_length(length, character="x"):
    text = character * length
    return {f"context-{start}": text[start : start + 4000] for start in range(0, length, 4000)}


@pytest.fixture
def headers():
    return {}


@pytest.fixture
def new_app(tmp_path, headers):
    engine = sa.create_engine(f"sqlite:///{tmp_path}/shop.db")

    def new(**arguments):
        app = an_app(
            engine,
            **({"topic": f"orders-{secrets.token_hex(6)}", "headers": lambda: headers} | arguments),
        )
        Base.metadata.create_all(engine)
        return app

    yield new
    engine.dispose()


def commit(app, change):
    with app.session() as session, session.begin():
        change(session)


def pay(session):
    session.add(Order(id=1).pay(5))


def statuses(app):
    return column(app.engine, "SELECT status FROM outbox_message")


@pytest.mark.parametrize("character", ["x", "订"], ids=["ascii", "three bytes"])
@pytest.mark.parametrize(
    ("name", "limit_bytes"),
    [
        pytest.param("rocketmq", 31 * KIB, marks=pytest.mark.service("rocketmq")),
        pytest.param("rabbitmq", 128 * KIB, marks=pytest.mark.service("rabbitmq")),
        pytest.param("kafka", 1024 * KIB, marks=pytest.mark.service("kafka")),
    ],
)
def test_the_largest_headers_that_a_commit_accepts_are_sent(
    new_app, headers, name, limit_bytes, character
):
    app = new_app(broker=broker(name).url, detect_gaps=[Order])
    app.subscriber("stock", event_type=Paid)(lambda _: None)  # so that the relay adds its mark
    app.create_topics()

    def is_rejected(length):
        headers.clear()
        headers.update(headers_of_length(length, character))
        event = Paid(aggregate_id="1", cents=5).placed_at(1, 0)
        try:
            app.outbox.encoding.encode(event, aggregate_type=Order.aggregate_name)
        except EventSerializationError:
            return True
        return False

    too_long = bisect.bisect_left(range(limit_bytes), 1, key=is_rejected)
    assert too_long * len(character.encode()) > 0.95 * limit_bytes

    with app:
        assert is_rejected(too_long)
        with pytest.raises(EventSerializationError, match="field headers: the broker cannot"):
            commit(app, pay)
        assert statuses(app) == []

        assert not is_rejected(too_long - 1)
        commit(app, pay)
        eventually(lambda: statuses(app) == ["SENT"], lambda: statuses(app), seconds=30)


@pytest.fixture
def rocketmq_writer(new_app, headers):
    headers.update(headers_of_length(40 * KIB))

    def new(**arguments):
        return new_app(broker=broker("rocketmq").url, roles=[], events=[Paid, Pack], **arguments)

    return new


@pytest.mark.parametrize("settings", [{}, {"event.topic.header-check.pack": "jobs"}])
def test_a_local_job_can_have_larger_headers(rocketmq_writer, settings):
    router = Router()
    router.subscriber("packing", event_type=Pack)(lambda _: None)
    app = rocketmq_writer(routers=[router], settings=settings)

    commit(app, lambda session: enqueue(session, Pack()))

    assert len(statuses(app)) == 1


def test_a_command_to_another_service_is_checked(rocketmq_writer):
    app = rocketmq_writer(settings={"event.topic.header-check.pack": "jobs"})

    with pytest.raises(EventSerializationError, match="at most 31744"):
        commit(app, lambda session: enqueue(session, Pack()))


def test_a_format_that_sends_no_headers_is_not_checked(rocketmq_writer):
    java = JavaFormat(events={"Paid": Paid}, send_to={Paid: ["stock"]})
    app = rocketmq_writer(topic="orders", formats={"orders": java})

    commit(app, pay)

    assert len(statuses(app)) == 1


@pytest.mark.parametrize("arguments", [{"broker": servers.redis_url()}, {"topic": None}])
def test_redis_and_a_service_without_a_broker_have_no_limit(new_app, headers, arguments):
    headers.update(headers_of_length(2048 * KIB))
    app = new_app(roles=[], **arguments)

    commit(app, pay)

    assert len(statuses(app)) == 1
