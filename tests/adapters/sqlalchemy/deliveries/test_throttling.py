"""How the workers of a subscriber wait for its rate limit."""

import itertools

import pytest
import sqlalchemy as sa

from pragmatic_ddd.application.durable.throttle import Throttle
from pragmatic_ddd_app import RateLimit, Retry
from pragmatic_ddd_local import CountingMetrics
from tests.support.durable.service import (
    HOUR,
    MILLISECOND,
    Step,
    an_app,
    publish,
    rows,
    states,
)
from tests.support.waiting import eventually


@pytest.fixture
def metadata():
    return sa.MetaData()


@pytest.fixture
def database(tmp_path):
    engine = sa.create_engine(f"sqlite:///{tmp_path}/throttling.db")
    yield engine
    engine.dispose()


@pytest.mark.parametrize("is_async", [False, True])
def test_an_event_waits_for_a_distant_turn_without_a_claim_or_an_attempt(
    new_engine, database, metadata, is_async
):
    metrics = CountingMetrics()
    app = an_app(new_engine(), metadata=metadata, metrics=metrics)
    handled = []

    def send(event: Step):
        handled.append(event.label)

    async def send_async(event: Step):
        send(event)

    declare = app.subscriber(
        "mail", rate_limit=RateLimit(1, per=HOUR), condition=lambda event: event.label != "a1"
    )
    declare(send_async if is_async else send)
    metadata.create_all(database)

    with app:
        publish(app, "a1 a2 a3")
        eventually(lambda: states(database) == [("DONE", 0), ("DONE", 0), ("PENDING", 0)])
        eventually(lambda: metrics.count("subscriber_throttled", subscriber="mail"))
        eventually(lambda: rows(database, "SELECT claimed FROM durable_queue") == [(0,)])
        eventually(lambda: "waiting for a rate limit" in str(app.health().as_dict()))

    assert handled == ["a2"]
    assert states(database)[-1] == ("PENDING", 0)


@pytest.mark.slow
def test_a_failed_batch_is_split_even_if_each_claim_gets_only_one_turn(
    new_engine, database, metadata, monkeypatch
):
    turns = itertools.cycle([True, False])
    monkeypatch.setattr(Throttle, "wait_for_turn", lambda _: next(turns))
    app = an_app(new_engine(), metadata=metadata)

    @app.subscriber(
        "mail",
        rate_limit=RateLimit(1, per=HOUR),
        batch_size=4,
        retry=Retry(attempts=1),
        delay=200 * MILLISECOND,
    )
    def send(events: list[Step]):
        if any(event.label == "a4" for event in events):
            raise ValueError("invalid address")

    metadata.create_all(database)

    with app:
        publish(app, "a1 a2 a3 a4")
        eventually(lambda: states(database) == [("DONE", 0)] * 3 + [("FAILED", 1)])
