"""Workers that run only some of an application's subscribers and sagas."""

import asyncio
import datetime as dt

import pytest
from sqlalchemy.ext.asyncio import create_async_engine

from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd_app import Router
from pragmatic_ddd_cli import main, run
from tests.support.durable.service import (
    HOUR,
    TABLES,
    Step,
    an_app,
    change,
    publish,
    record,
    rows,
)
from tests.support.durable.workflow import Begun, a_saga_app, idle, logs, make_due, send

pytestmark = pytest.mark.filterwarnings("ignore:'click[.]:DeprecationWarning")


def billing(calls):
    router = Router()
    router.subscriber("pdf", event_type=Step)(lambda _: calls.append("pdf"))
    router.subscriber("mail", event_type=Step, depends_on=["pdf"])(lambda _: calls.append("mail"))
    return [router]


def test_a_worker_stores_for_all_and_waits_for_a_dependency_on_another_worker(new_engine):
    general_calls = []
    dedicated_calls = []
    general = an_app(new_engine(), routers=billing(general_calls))
    dedicated = an_app(new_engine(), routers=billing(dedicated_calls))
    try:
        general.start(except_subscribers=["pdf"])
        publish(general, "a1")
        idle(general)
        assert general_calls == []
        dedicated.start(subscribers="pdf")
        idle(dedicated)
        idle(general)
    finally:
        general.shutdown()
        dedicated.shutdown()
    assert (general_calls, dedicated_calls) == (["mail"], ["pdf"])


def test_the_selection_of_a_lifespan_ends_with_it(database):
    calls = []
    engine = create_async_engine(database.url.set(drivername="sqlite+aiosqlite"))
    app = an_app(engine, routers=billing(calls))

    async def run_twice():
        async with app.lifespan(subscribers=["pdf"]):
            async with app.session() as session, session.begin():
                record(app, session.sync_session, "a1")
            await asyncio.to_thread(idle, app)
        assert calls == ["pdf"]
        async with app.lifespan(except_subscribers=[]):
            await asyncio.to_thread(idle, app)

    asyncio.run(run_twice())
    assert calls == ["pdf", "mail"]


def test_an_excluded_subscriber_is_reported_as_lacking_a_worker(new_engine, database, caplog):
    app = an_app(new_engine(), routers=billing([]))
    app.start(roles=[])
    app.shutdown()
    change(database, TABLES.subscriptions, served_at=dt.datetime.now(dt.UTC) - HOUR)
    app.start(subscribers=["mail"])
    app.shutdown()
    assert [status.name for status in app.subscribers.status() if status.unserved] == ["pdf"]
    assert "run --subscriber 'pdf'" in caplog.text
    assert "subscribers remove" not in caplog.text


def test_only_a_worker_of_a_saga_fires_its_timeouts(new_engine, database):
    app = a_saga_app(new_engine(), routers=billing([]))
    with app:
        send(app, Begun, "later")
        idle(app)
    make_due(database)
    try:
        app.start(except_subscribers=["durable.trip"])
        idle(app)
        app.shutdown()
        assert rows(database, "SELECT count(fire_at) FROM durable_timer") == [(1,)]
        app.start(subscribers=["durable.trip"])
        idle(app)
    finally:
        app.shutdown()
    assert logs(database) == {"k": "later timeout+echo"}


@pytest.mark.parametrize(
    ("arguments", "error", "message"),
    [
        ({"subscribers": ["pfd"]}, ConfigurationError, "'pfd': the application has 'mail', 'pdf'"),
        ({"subscribers": []}, ConfigurationError, "must leave a subscriber"),
        ({"except_subscribers": ["pdf", "mail"]}, ConfigurationError, "must leave a subscriber"),
        ({"subscribers": "pdf", "roles": "write"}, ConfigurationError, "the consume role"),
        ({"subscribers": [print]}, TypeError, "must be names"),
    ],
)
def test_an_invalid_selection_starts_nothing(new_engine, database, arguments, error, message):
    app = an_app(new_engine(), routers=billing([]))
    with pytest.raises(error, match=message):
        app.start(**arguments)
    assert rows(database, "SELECT * FROM durable_subscription") == []


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--subscriber pfd --subscriber mail", "unknown subscriber or saga 'pfd'"),
        ("--except-subscriber pfd", "unknown subscriber or saga 'pfd'"),
        ("--subscriber pdf --except-subscriber mail", "either --subscriber or --except-subscriber"),
        ("--subscriber pdf --once", "omit --subscriber"),
    ],
)
def test_the_run_command_checks_its_selection(new_engine, monkeypatch, capsys, options, message):
    app = an_app(new_engine(), routers=billing([]))
    monkeypatch.setattr(run, "call_factory", lambda _: app)
    monkeypatch.setattr(run, "set_up_logging", lambda _: None)
    assert main(["run", "--app", "billing:app", *options.split()]) == 2
    assert message in capsys.readouterr().err


def test_later_heartbeats_do_not_repeat_the_missing_worker_warning(new_engine, database, caplog):
    app = an_app(new_engine(), routers=billing([]))
    app.start(roles=[])
    app.shutdown()
    change(database, TABLES.subscriptions, served_at=dt.datetime.now(dt.UTC) - HOUR)

    try:
        app.start(subscribers=["mail"])
        app._lifecycle.runtime.durable.monitor._heartbeat()
    finally:
        app.shutdown()

    assert caplog.text.count("which no worker is running") == 1
