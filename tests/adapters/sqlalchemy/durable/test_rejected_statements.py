"""A statement of the library that the database rejects is logged as an error, unlike an outage."""

import logging

import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd.application.logs.permanent_failures import failure_level
from pragmatic_ddd.application.metrics import NoMetrics
from pragmatic_ddd.application.outbox.backoff import RelayErrors
from pragmatic_ddd.application.outbox.sending.failure_classification import BrokerHealth
from pragmatic_ddd.errors import BrokerUnavailableError, OutboxStoreError
from pragmatic_ddd_app import RateLimit, Router
from pragmatic_ddd_sqlalchemy import create_sqlite_engine
from pragmatic_ddd_sqlalchemy.errors import translated
from tests.support.durable.service import (
    HOUR,
    Step,
    an_app,
    on_every_database,
    publish,
    rows,
)
from tests.support.waiting import eventually

MISTAKE = "SELECT no_such_function()"


def error_of(engine, *statements):
    def execute():
        with translated(), engine.connect() as connection:
            for statement in statements:
                connection.exec_driver_sql(statement)

    with pytest.raises(OutboxStoreError) as raised:
        execute()
    return raised.value


def modules_that_reported(caplog):
    return [
        record.name.rpartition(".")[2]
        for record in caplog.records
        if record.levelno == logging.ERROR and "no_such_function" in record.getMessage()
    ]


@pytest.fixture
def faulty_statements():
    """The application's statements that contain one of these texts get a mistake."""
    return []


@pytest.fixture
def app(tmp_path, monkeypatch, faulty_statements):
    monkeypatch.setattr(
        "pragmatic_ddd.application.background.periodic.PURGE_INTERVAL", HOUR / 36_000
    )
    engine = create_sqlite_engine(tmp_path / "shop.db")
    metadata = sa.MetaData()
    view = sa.Table("steps", metadata, sa.Column("id", sa.Integer, primary_key=True))
    router = Router()

    @sa.event.listens_for(engine, "before_cursor_execute", retval=True)
    def add_mistake(_connection, _cursor, statement, parameters, *_):
        is_faulty = any(text in statement for text in faulty_statements)
        return MISTAKE if is_faulty else statement, parameters

    @router.subscriber("ship", rate_limit=RateLimit(100_000, per=HOUR))
    def ship(event: Step, session: orm.Session): ...

    @router.read_model("steps", tables=[view])
    def project(event: Step, session: orm.Session): ...

    settings = {"durable.poll-interval": "50ms"}
    app = an_app(engine, settings, metadata=metadata, routers=[router], archive=True)
    metadata.create_all(engine)
    with app:
        yield app
    engine.dispose()


@pytest.mark.parametrize(
    ("statement", "module"),
    [
        ("INSERT INTO durable_delivery", "failure_classification"),
        ("durable_rate_limit", "processing"),
        ("UPDATE durable_delivery", "processing"),
        ("FROM durable_delivery", "monitor"),
        ("durable_timer", "timer_loop"),
        ("durable_read_model", "read_model_loop"),
    ],
)
def test_each_loop_logs_an_error(app, caplog, faulty_statements, statement, module):
    faulty_statements.append(statement)
    publish(app, "a1")

    eventually(lambda: module in modules_that_reported(caplog))

    faulty_statements.clear()
    assert not rows(app.engine, "SELECT id FROM durable_delivery WHERE attempts > 0")


@on_every_database
def test_a_mistake_is_an_error_and_a_timeout_is_not(database, new_engine):
    limit = {
        "sqlite": "PRAGMA busy_timeout = 0",
        "postgresql": "SET statement_timeout = 50",
        "mysql": "SET innodb_lock_wait_timeout = 1",
    }[database.dialect.name]
    insert = "INSERT INTO notes VALUES (1, 'locked')"

    with database.begin() as other:
        other.exec_driver_sql(insert)
        assert failure_level(error_of(new_engine(), limit, insert)) == logging.WARNING
    assert failure_level(error_of(database, MISTAKE)) == logging.ERROR


def test_an_earlier_outage_does_not_hide_the_error(database, unreachable_engine, caplog):
    outage = error_of(unreachable_engine)
    mistake = error_of(database, MISTAKE)
    rounds = RelayErrors(poll_interval=HOUR, metrics=NoMetrics())
    health = BrokerHealth()

    for error in (outage, mistake, mistake):
        rounds.record(error)
        unsent = BrokerUnavailableError("id", "topic", str(error))
        unsent.__cause__ = error
        health.failed("id", unsent)

    assert failure_level(outage) == logging.WARNING
    assert modules_that_reported(caplog) == ["backoff", "failure_classification"]
