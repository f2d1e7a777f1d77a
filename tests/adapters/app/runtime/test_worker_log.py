"""What a worker logs at its start and for each call."""

import importlib.metadata
import logging
import re
import threading
import traceback

import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd._misuse import MisuseLog
from pragmatic_ddd.application.outbox.relay.service import RelayService
from pragmatic_ddd_app import Application, Retry, RetryLater
from pragmatic_ddd_app.runtime.start_log import log_start
from pragmatic_ddd_cli import main
from pragmatic_ddd_cli.terminal import set_up_logging
from tests.support.durable.fixtures import database, database_named, new_engine
from tests.support.durable.service import HOUR, Note, Step, an_app, publish, rows
from tests.support.durable.workflow import idle
from tests.support.waiting import eventually

__all__ = ["database", "database_named", "new_engine"]

VERSION = importlib.metadata.version("pragmatic-ddd")
ONCE = Retry(attempts=1)


@pytest.fixture(autouse=True)
def log_everything(caplog):
    caplog.set_level(logging.DEBUG, "pragmatic_ddd")


def records_of(caplog, *modules):
    return [record for record in caplog.records if record.name.rpartition(".")[2] in modules]


def start_lines(caplog, app):
    """Return the INFO lines of a worker's start, without connecting to anything."""
    lifecycle = app._lifecycle
    log_start(lifecycle.wiring, lifecycle.subscriptions, {"relay", "consume"}, (), is_worker=True)
    records = records_of(caplog, "start_log")
    return [record.message for record in records if record.levelno == logging.INFO]


def test_the_command_prints_its_version(capsys):
    assert main(["--version"]) == 0
    assert capsys.readouterr().out == f"pragmatic-ddd {VERSION}\n"


@pytest.mark.parametrize(("level", "is_logged"), [("info", True), (None, False)])
def test_an_explicit_level_applies_although_logging_is_configured(level, is_logged, caplog):
    caplog.set_level(logging.NOTSET, "pragmatic_ddd")  # the fixture restores it afterwards
    caplog.set_level(logging.WARNING)

    set_up_logging(level)

    for name in ("pragmatic_ddd.application.durable.call_log", "pragmatic_ddd.kafka.consumer"):
        assert logging.getLogger(name).isEnabledFor(logging.INFO) is is_logged
    assert not logging.getLogger("shop").isEnabledFor(logging.INFO)


def test_the_commands_log_shows_the_code_of_a_warning(capsys, monkeypatch):
    logger = logging.getLogger("pragmatic_ddd.example")
    with monkeypatch.context() as patch:
        patch.setattr(logging.root, "handlers", [])  # as in a process without pytest
        patch.setattr(logging.root, "level", logging.root.level)
        set_up_logging()

        MisuseLog(logger.name).once("unmapped-field").warn("%s is not mapped", "a total")
        logger.warning("the database is unavailable")

    misuse, outage = capsys.readouterr().err.splitlines()
    assert misuse.endswith(": a total is not mapped [unmapped-field]")
    assert outage.endswith(": the database is unavailable")


def test_a_worker_logs_its_set_up_and_each_call_at_info(new_engine, caplog):
    app = an_app(new_engine(), headers=lambda: {"correlation-id": "request-7"})
    app.subscriber("ship", event_type=Step, concurrency=3)(lambda _: None)
    app.subscriber("never", event_type=Step, condition=lambda _: False)(lambda _: None)
    tick = Step(aggregate_id="t", label="tick")
    app.recurring("yearly", cron="0 3 29 2 *", timezone="UTC", event=tick)
    publish(app, "a-private-field")

    assert RelayService(application=app._lifecycle.relay_application()).run_once() == 0

    version, ship, _, schedule = (record.message for record in records_of(caplog, "start_log"))
    assert version.startswith(f"pragmatic-ddd {VERSION} is starting in process ")
    assert version.endswith(f"database: {app.engine.url}; broker: none")
    assert ship == "subscriber 'ship' handles durable.step from the outbox with concurrency 3"
    assert schedule == "schedule 'yearly' fires durable.step at '0 3 29 2 *' in UTC"
    ((message_id,),) = rows(app.engine, "SELECT message_id FROM outbox_message")
    (call,) = records_of(caplog, "call_log")
    assert call.levelno == logging.INFO
    assert re.fullmatch(
        rf"event {message_id} \(durable.step\): subscriber 'ship' succeeded "
        r"\(attempt 1, \d+\.\d{3} s, correlation id 'request-7'\)",
        call.message,
    )
    assert "private-field" not in caplog.text


def test_a_host_logs_one_debug_line_for_a_batch_and_no_set_up(new_engine, caplog):
    app = an_app(new_engine())
    app.subscriber("ship", event_type=Step, batch_size=10)(lambda _: None)

    with app:
        app.subscribers.named("ship").pause()
        publish(app, "a1 a2 a3")
        eventually(lambda: app.subscribers.status()[0].pending == 3)
    app.subscribers.named("ship").resume()
    with app:
        idle(app)

    (call,) = records_of(caplog, "call_log")
    assert call.levelno == logging.DEBUG
    assert "(durable.step) and 2 more: subscriber 'ship' succeeded" in call.message
    assert "is starting" not in caplog.text


@pytest.mark.parametrize(
    ("error", "outcome"),
    [
        (KeyError(), r"dead-lettered it; .* \(attempt 1 of 1, "),
        (RetryLater(HOUR), r"postponed it by 3600.0 s \(attempt 1, "),
    ],
)
def test_an_unsuccessful_call_has_one_line_with_the_same_facts(new_engine, caplog, error, outcome):
    app = an_app(new_engine(), headers=lambda: {"correlation-id": "request-7"})

    @app.subscriber("ship", retry=ONCE)
    def ship(event: Step):
        raise error

    with app:
        publish(app, "a1")
        idle(app)

    (call,) = records_of(caplog, "call_log", "processing")
    assert re.search(outcome + r"\d+\.\d{3} s, correlation id 'request-7'\)", call.message)


def test_tracebacks_start_at_the_users_frame_but_the_error_keeps_its_own(new_engine, caplog):
    app = an_app(new_engine())
    own_frames = []

    class Reporter(logging.Handler):
        def emit(self, record):
            own_frames.extend(traceback.extract_tb(record.exc_info[1].__traceback__))

    @app.subscriber("ship", retry=ONCE)
    def ship(event: Step, session: orm.Session):
        raise KeyError

    logger = logging.getLogger("pragmatic_ddd.application.durable.processing")
    logger.addHandler(reporter := Reporter(logging.ERROR))
    try:
        with app:
            publish(app, "a1")
            idle(app)
    finally:
        logger.removeHandler(reporter)

    ((stored,),) = rows(app.engine, "SELECT traceback FROM durable_delivery")
    for text in (stored, caplog.text):
        assert re.findall(r'File ".*", line \d+, in (\w+)', text) == ["ship"]
    assert [own_frames[0].name, own_frames[-1].name] == ["call", "ship"]


def test_a_traceback_without_a_frame_of_the_user_stays_whole(new_engine):
    app = an_app(new_engine())

    @app.subscriber("ship", retry=ONCE)
    def ship(event: Step, session: orm.Session):
        session.add(Note(label=None))  # fails in the library's commit

    with app:
        publish(app, "a1")
        idle(app)

    ((stored,),) = rows(app.engine, "SELECT traceback FROM durable_delivery")
    assert "IntegrityError" in stored
    assert "in _check_and_call" in stored


def test_a_skipped_call_that_keeps_running_is_reported(new_engine, caplog):
    app = an_app(new_engine(), {"durable.lease": "1s"})
    started = []
    may_return = threading.Event()

    @app.subscriber("ship")
    def ship(event: Step):
        started.append(event.event_id)
        may_return.wait(60)

    with app:
        try:
            publish(app, "a1")
            eventually(lambda: started)
            app.subscribers.named("ship").skip(started, by="ops", reason="hangs")
            eventually(lambda: records_of(caplog, "supervision"))
        finally:
            may_return.set()

    (warning,) = records_of(caplog, "supervision", "call_log")
    assert f"{started[0]} was skipped, but subscriber 'ship' is still running" in warning.message


@pytest.mark.parametrize(
    ("url", "shown"),
    [
        ("ops:secret@127.0.0.1:1/shop?sslpassword=secret", "127.0.0.1:1/shop"),
        ("/shop?host=127.0.0.1&password=secret", "127.0.0.1/shop"),
        ("/dbname=shop password=secret", "…"),
    ],
)
def test_the_start_shows_no_credentials(caplog, url, shown):
    engine = sa.create_engine(f"postgresql+psycopg://{url}")
    broker = "redis://ops:secret@127.0.0.1:1/0"
    app = Application.service(
        "shop",
        engine,
        metadata=sa.MetaData(),
        events=[Step],
        broker=broker,
        topic="shop",
        group="mail",
    )

    (line,) = start_lines(caplog, app)

    assert line.endswith(f"+psycopg://{shown}; broker: redis at 127.0.0.1:1, group mail")


def test_many_subscribers_do_not_flood_the_start(new_engine, caplog):
    app = an_app(new_engine())
    for number in range(50):
        app.subscriber(f"ship-{number}", event_type=Step)(lambda _: None)

    lines = start_lines(caplog, app)

    assert (len(lines), lines[-1]) == (22, "the level DEBUG lists all 50 subscriptions")
    assert "'ship-49'" in caplog.text


def test_each_application_warns_once_about_a_setting(new_engine, caplog, monkeypatch):
    monkeypatch.setenv("OUTBOX_BATCH_SISE", "10")
    for count in (1, 2):
        app = an_app(new_engine())
        app.subscriber("ship", event_type=Step)(lambda _: None)
        with app:
            assert caplog.text.count("OUTBOX_BATCH_SISE is ignored") == count
