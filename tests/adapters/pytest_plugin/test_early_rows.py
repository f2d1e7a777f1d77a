"""The warning about rows that a test stores before it creates its tester."""

import datetime as dt

import pytest
import sqlalchemy as sa

from pragmatic_ddd_app import Application, Job, Router, enqueue
from tests.support.databases import EVERY_DATABASE, own_database

pytestmark = pytest.mark.filterwarnings("error")

_HOUR = dt.timedelta(hours=1)


class Repack(Job, name="tester.early.repack"): ...


@pytest.fixture(scope="module", params=EVERY_DATABASE)
def app(request, tmp_path_factory):
    """Provide an application that has a waiting job and a timer from outside the test."""
    router = Router()
    router.subscriber("repacking", event_type=Repack)(lambda job: None)
    metadata = sa.MetaData()
    with own_database(request.param, tmp_path_factory.mktemp("db")) as url:
        engine = sa.create_engine(url)
        app = Application.service("shop", engine, metadata=metadata, routers=[router])
        metadata.create_all(engine)
        store_job(app)
        store_job(app, after=_HOUR)
        yield app
        app.store.close()
        engine.dispose()


@pytest.fixture(params=[None, _HOUR], ids=["job", "timer"])
def early_job(request, app):
    store_job(app, after=request.param)


def store_job(app, after=None):
    with app.session() as session, session.begin():
        enqueue(session, Repack(), after=after)


def test_rows_from_outside_the_test_are_not_reported(app, outbox_tester, caplog):
    outbox = outbox_tester(app)
    store_job(app)
    store_job(app, after=_HOUR)

    assert len(outbox.advance(_HOUR)) == 2
    assert caplog.messages == []


def test_the_row_of_an_earlier_fixture_is_reported_once(app, early_job, outbox_tester, caplog):
    outbox = outbox_tester(app)

    assert outbox.deliver() == []
    assert outbox.advance(_HOUR) == []

    (record,) = caplog.records
    assert record.levelname == "WARNING"
    assert "such as tester.early.repack: call it first" in record.message


def test_an_early_row_is_reported_in_the_transaction_of_the_test(app, outbox_tester, caplog):
    store_job(app)

    with app.engine.connect() as connection, connection.begin():
        outbox_tester(app, connection=connection).deliver()

    assert "call it first" in caplog.text


def test_rows_that_no_longer_wait_are_not_reported(app, early_job, outbox_tester, caplog):
    with app.engine.begin() as connection:
        connection.execute(app.store.table.update().values(status="SENT"))
        connection.execute(sa.text("DELETE FROM durable_timer"))

    outbox_tester(app).deliver()

    assert caplog.messages == []


def test_a_missing_table_does_not_fail_the_test(app, early_job, outbox_tester, caplog, tmp_path):
    empty = sa.create_engine(f"sqlite:///{tmp_path}/empty.db", poolclass=sa.NullPool)

    assert outbox_tester(app, engine=empty).deliver() == []
    assert caplog.messages == []
