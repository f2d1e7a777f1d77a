"""``run --once`` sends what a rate limit allows, and leaves the rest to the next run."""

import datetime as dt

import pytest
import sqlalchemy as sa

from pragmatic_ddd.application.outbox import RelayService
from pragmatic_ddd_app import RateLimit
from pragmatic_ddd_app.runtime import lifecycle
from tests.support.durable.service import (
    HOUR,
    Echo,
    Step,
    an_app,
    publish,
    rows,
    states,
)

SECOND = dt.timedelta(seconds=1)
DONE = ("DONE", 0)
PENDING = ("PENDING", 0)
WARNING = "subscriber 'mail' has reached its rate limit"


@pytest.fixture
def database(tmp_path):
    engine = sa.create_engine(f"sqlite:///{tmp_path}/run_once.db")
    yield engine
    engine.dispose()


@pytest.fixture
def run_once(new_engine, database):
    """Return a function that stores events, runs the job and returns each subscriber's states."""

    def run(*, events, per):
        metadata = sa.MetaData()
        app = an_app(new_engine(), metadata=metadata)

        @app.subscriber("mail", concurrency=2, rate_limit=RateLimit(1, per=per))
        def send(event: Step):
            publish(app, event.label, Echo)

        app.subscriber("audit", event_type=Step)(lambda event: None)
        app.subscriber("receipts", event_type=Echo)(lambda event: None)
        metadata.create_all(database)
        publish(app, " ".join(f"{'ab'[number % 2]}{number}" for number in range(events)))

        assert RelayService(application=app._lifecycle.relay_application()).run_once() == 0

        assert rows(database, "SELECT 1 FROM durable_queue WHERE claimed > 0") == []
        names = ("mail", "audit", "receipts")
        return {name: states(database, f"subscriber = '{name}'") for name in names}

    return run


def test_it_does_not_wait_for_a_distant_turn(run_once, caplog):
    found = run_once(events=4, per=24 * HOUR)

    assert sorted(found["mail"]) == [DONE, PENDING, PENDING, PENDING]
    assert found["audit"] == [DONE] * 4
    assert found["receipts"] == [DONE]
    assert caplog.text.count(WARNING) == 1


def test_it_waits_for_a_near_turn(run_once, caplog):
    found = run_once(events=2, per=SECOND)

    assert found["mail"] == found["receipts"] == [DONE] * 2
    assert WARNING not in caplog.text


def test_near_turns_do_not_keep_it_running_for_a_long_backlog(run_once, monkeypatch):
    monkeypatch.setattr(lifecycle, "_MAX_WAIT_FOR_TURNS", SECOND)

    found = run_once(events=40, per=SECOND)

    assert PENDING in found["mail"]
    assert set(found["mail"]) <= {DONE, PENDING}  # no attempt was used
    assert found["receipts"] == [DONE] * found["mail"].count(DONE)
