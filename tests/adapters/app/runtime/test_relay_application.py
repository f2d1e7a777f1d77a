"""The relay of ``run --once`` does not disturb an application that is running."""

import contextlib

import pytest

from pragmatic_ddd.application.outbox import RelayService
from tests.adapters.app.shop import Order, Paid, an_app, database
from tests.support.waiting import eventually
from tests.support.warning_codes import warning_codes


@pytest.fixture
def engine(tmp_path):
    with database("sqlite", tmp_path) as engine:
        yield engine


def test_commits_still_reach_the_running_senders(engine, caplog):
    app = an_app(engine, settings={"outbox.poll-interval": "1h"})
    handled = []
    app.subscriber("packing", event_type=Paid)(handled.append)

    with app:
        assert app.wait_until_idle()
        second = app._lifecycle.relay_application()
        with contextlib.ExitStack() as stack:
            for part in second.lifecycles:
                part.start()
                stack.callback(part.shutdown)
            second.relay.run_once()
        for order_id in (1, 2):  # the relay's first round could find the first one
            with app.session() as session, session.begin():
                session.add(Order(id=order_id).pay(5))
            eventually(lambda expected=order_id: len(handled) == expected)

    assert warning_codes(caplog) == []


def test_a_commit_in_the_relays_process_does_not_report_a_missing_start(engine, caplog):
    app = an_app(engine)
    app._lifecycle.relay_application()

    with app.session() as session, session.begin():
        session.add(Order(id=1).pay(5))

    assert warning_codes(caplog) == []


def test_a_relay_without_a_subscriber_or_a_broker_does_not_start(engine, caplog):
    app = an_app(engine)

    assert RelayService(application=app._lifecycle.relay_application()).run_once() == 1
    assert "the application has no subscriber and no broker" in caplog.text
    assert warning_codes(caplog) == []
