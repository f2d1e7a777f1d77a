"""Two applications on one engine, and one without any event."""

import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd.errors import UnitOfWorkError
from pragmatic_ddd_app import Application
from pragmatic_ddd_sqlalchemy import SqlAlchemyOutboxStore, create_sqlite_engine, outbox_table
from tests.adapters.app.execution.bank import Account, Base, Deposited
from tests.support.warning_codes import warning_codes


@pytest.fixture
def engine(tmp_path):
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


def test_an_event_of_a_plain_session_is_rejected_if_its_outbox_is_ambiguous(engine):
    with context(engine, "first_outbox") as first, context(engine, "second_outbox") as second:
        with pytest.raises(UnitOfWorkError, match=r"first_outbox, second_outbox.*app\.session\(\)"):
            open_account(orm.Session(engine))

        assert [app.store.backlog().pending for app in (first, second)] == [0, 0]
    with orm.Session(engine) as session:
        assert session.get(Account, 1) is None


@pytest.mark.parametrize("harmless", ["own session", "same outbox", "stopped", "no event"])
def test_a_commit_whose_outbox_is_not_ambiguous_succeeds(engine, harmless, caplog):
    first = context(engine, "first_outbox")
    second = context(engine, "first_outbox" if harmless == "same outbox" else "second_outbox")
    with first, second:
        if harmless == "stopped":
            first.shutdown()
        session = first.session() if harmless == "own session" else orm.Session(engine)
        open_account(session, with_event=harmless != "no event")

    assert warning_codes(caplog) == []
    with orm.Session(engine) as session:
        assert session.get(Account, 1) is not None


def test_a_service_without_events_starts_and_has_no_findings(engine, caplog):
    metadata = sa.MetaData()
    app = Application.service("bank", engine, metadata=metadata)
    metadata.create_all(engine)
    with app:
        open_account(app.session(), with_event=False)
        assert app.wait_until_idle()
        assert app.diagnose() == []

    assert not caplog.text
