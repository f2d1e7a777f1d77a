"""Two applications on one engine, and one without any event."""

import contextlib

import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd_app import Application
from pragmatic_ddd_sqlalchemy import SqlAlchemyOutboxStore, create_sqlite_engine, outbox_table
from pragmatic_ddd_sqlalchemy.primitives.misuse import misuse
from tests.adapters.app.execution.bank import Account, Base, Deposited
from tests.support.warning_codes import warning_codes


@pytest.fixture
def engine(tmp_path):
    misuse.logged_at.clear()
    engine = create_sqlite_engine(tmp_path / "contexts.db")
    Base.metadata.create_all(engine)
    yield engine
    engine.dispose()


def context(engine, outbox):
    metadata = sa.MetaData()
    store = SqlAlchemyOutboxStore(engine, outbox_table(metadata, name=outbox))
    app = Application.service(
        "bank", engine, metadata=metadata, events=[Deposited], store=store, roles=[]
    )
    metadata.create_all(engine)
    return app


def open_account(session, *, with_event=True):
    account = Account(id=1, balance=0)
    with session, session.begin():
        session.add(account.deposit() if with_event else account)


@pytest.mark.parametrize("harmless", [None, "own session", "same outbox", "stopped", "no event"])
def test_an_event_of_a_plain_session_is_reported_if_its_outbox_is_ambiguous(
    engine, harmless, caplog
):
    first = context(engine, "first_outbox")
    second = context(engine, "first_outbox" if harmless == "same outbox" else "second_outbox")
    with contextlib.ExitStack() as running:
        running.enter_context(first)
        running.enter_context(second)
        if harmless == "stopped":
            first.shutdown()
        session = first.session() if harmless == "own session" else orm.Session(engine)
        open_account(session, with_event=harmless != "no event")

    assert warning_codes(caplog) == ["shared-engine"] * (harmless is None)
    assert ("stored events in second_outbox" in caplog.text) is (harmless is None)


def test_a_service_without_events_starts_and_has_no_findings(engine, caplog):
    metadata = sa.MetaData()
    app = Application.service("bank", engine, metadata=metadata)
    metadata.create_all(engine)
    with app:
        open_account(app.session(), with_event=False)
        assert app.wait_until_idle()
        assert app.diagnose() == []

    assert not caplog.text
