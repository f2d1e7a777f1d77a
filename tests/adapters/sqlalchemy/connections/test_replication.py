"""No event is acknowledged because of a row that only the primary has.

Each server requires a synchronous replica that does not exist. On PostgreSQL, the first delivery
commits without waiting, which leaves its rows as a terminated commit does: visible, but not safe.
"""

import datetime as dt
import functools
import logging
import secrets
from concurrent.futures import ThreadPoolExecutor

import attrs
import pytest
import sqlalchemy as sa
from sqlalchemy.orm import Session, sessionmaker

from pragmatic_ddd.application.inbox import once_by_state
from pragmatic_ddd.errors import OutboxStoreError
from pragmatic_ddd.ports import Handling
from pragmatic_ddd.ports.outbox import current_store_call
from pragmatic_ddd.testing.inbox import an_arrival
from pragmatic_ddd.testing.messages import a_message
from pragmatic_ddd_sqlalchemy import (
    SqlAlchemyInbox,
    SqlAlchemyOutboxStore,
    SqlAlchemyProjectionMaterializer,
    SqlAlchemyUnitsOfWork,
    SqlAlchemyWatermarkInbox,
    durable_tables,
    inbox_table,
    watermark_table,
)
from pragmatic_ddd_sqlalchemy.deliveries.store import SqlAlchemyDeliveryStore
from pragmatic_ddd_sqlalchemy.deliveries.transactions import DeliveryTransactions
from pragmatic_ddd_sqlalchemy.operations import DatabaseChecks
from pragmatic_ddd_sqlalchemy.operations.doctor import server_checks
from pragmatic_ddd_sqlalchemy.operations.doctor.checks import CHECKS
from pragmatic_ddd_sqlalchemy.store.notifications import store_call
from tests.services.disposable import disposable
from tests.support.durable.service import HOUR
from tests.support.durable.store_steps import SHIP, events
from tests.support.outbox_builders import eventually
from tests.support.sqlalchemy import models
from tests.support.sqlalchemy.models import Order, OrderPaid
from tests.support.sqlalchemy.shop import Shop

on_postgresql = pytest.mark.service("postgresql")

_METADATA = sa.MetaData()
_DURABLE = durable_tables(_METADATA)
_INBOX = inbox_table(_METADATA)
_WATERMARKS = watermark_table(_METADATA)
_SUMMARIES = sa.Table(
    "summary",
    _METADATA,
    sa.Column("order_id", sa.Text, primary_key=True),
    sa.Column("version", sa.Integer, nullable=False),
)
# A cancelled wait ends the commit successfully, as the standby's response would.
_END_WAITS = sa.text(
    "SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
)


@attrs.frozen
class Summary:
    order_id: str


@pytest.fixture(scope="module")
def unreplicated(tmp_path_factory):
    """An engine whose commits do not wait for the standby."""
    with disposable("postgresql-cdc", tmp_path_factory.mktemp("primary")) as server:
        url = sa.make_url(server.url).set(drivername="postgresql+psycopg")
        options = {"options": "-c synchronous_commit=local"}
        engine = sa.create_engine(url, connect_args=options, poolclass=sa.NullPool)
        with engine.execution_options(isolation_level="AUTOCOMMIT").connect() as connection:
            connection.exec_driver_sql("ALTER SYSTEM SET synchronous_standby_names = 'absent'")
        server.stop()  # a reload would take effect at an unknown time
        server.start()
        _METADATA.create_all(engine)
        models.metadata.create_all(engine)
        yield engine


@pytest.fixture
def replicated(unreplicated):
    """An engine whose commits wait for the standby."""
    return sa.create_engine(unreplicated.url, poolclass=sa.NullPool)


@pytest.fixture
def after_waiting(unreplicated):
    """Return the result of a call, which must wait for the standby."""

    def end_waits():
        with unreplicated.connect() as connection:
            return connection.execute(_END_WAITS).all()

    def run(call):
        ended_waits = []

        def has_returned():
            ended_waits.extend(end_waits())
            return future.done()

        with ThreadPoolExecutor(1) as thread:
            future = thread.submit(call)
            eventually(has_returned)
        result = future.result()
        assert ended_waits, "the call has returned without waiting for the standby"
        return result

    return run


def do_nothing(_): ...


@on_postgresql
def test_a_duplicate_delivery_waits_for_the_standby(unreplicated, replicated, after_waiting):
    def store_event(engine):
        transactions = DeliveryTransactions(engine, _DURABLE, HOUR)
        try:
            store = SqlAlchemyDeliveryStore(transactions, _DURABLE, "shop", HOUR)
            store.register([SHIP])  # only the first call writes
            return store.store(events("a1"))
        finally:
            transactions.close()

    store_event(unreplicated)

    assert after_waiting(lambda: store_event(replicated)) == {"step": ["ship"]}


@on_postgresql
@pytest.mark.parametrize(
    ("inbox_type", "table"), [(SqlAlchemyInbox, _INBOX), (SqlAlchemyWatermarkInbox, _WATERMARKS)]
)
@pytest.mark.parametrize("has_unit_of_work", [False, True])
def test_an_inbox_waits_for_the_standby_before_it_reports_a_duplicate(  # noqa: PLR0917
    unreplicated, replicated, after_waiting, inbox_type, table, has_unit_of_work
):
    arrival = an_arrival(subscriber=secrets.token_hex(4))
    inbox_type(sessionmaker(unreplicated), table).handle(arrival, do_nothing)
    sessions = Shop(replicated).sessions
    inbox = inbox_type(SqlAlchemyUnitsOfWork(sessions) if has_unit_of_work else sessions, table)

    assert after_waiting(lambda: inbox.handle(arrival, do_nothing)) is Handling.REPEATED
    with unreplicated.connect() as connection:
        rows = connection.execute(sa.select(table).filter_by(subscriber=arrival.subscriber)).all()
    assert len(rows) == 1


@on_postgresql
def test_an_inbox_needs_no_update_privilege_to_wait(unreplicated, replicated, after_waiting):
    with unreplicated.begin() as connection:
        connection.exec_driver_sql("CREATE USER inserter")
        connection.exec_driver_sql(f"GRANT SELECT, INSERT ON {_INBOX} TO inserter")
    SqlAlchemyInbox(sessionmaker(unreplicated), _INBOX).handle(an_arrival(), do_nothing)
    restricted = sa.create_engine(replicated.url.set(username="inserter"), poolclass=sa.NullPool)
    inbox = SqlAlchemyInbox(sessionmaker(restricted), _INBOX)

    assert after_waiting(lambda: inbox.handle(an_arrival(), do_nothing)) is Handling.REPEATED


@on_postgresql
def test_an_event_that_the_state_shows_as_applied_waits_for_the_standby(
    unreplicated, replicated, after_waiting
):
    def record_payment(engine):
        subscriber = once_by_state(
            SqlAlchemyUnitsOfWork(Shop(engine).sessions),
            Order,
            is_applied=lambda order, _: order.paid,
            apply=lambda order, _: order.pay(),
        )
        subscriber(OrderPaid(aggregate_id="o1"))

    with Shop(unreplicated).sessions.begin() as session:
        session.add(Order.place("o1"))
    record_payment(unreplicated)

    after_waiting(lambda: record_payment(replicated))

    with Session(unreplicated) as session:
        assert session.get_one(Order, "o1").version == 2


@on_postgresql
def test_a_view_that_is_already_stored_waits_for_the_standby(
    unreplicated, replicated, after_waiting
):
    def materialize(engine):
        with engine.begin() as connection:
            summaries = SqlAlchemyProjectionMaterializer(Summary, _SUMMARIES, connection)
            return summaries.materialize(Summary("o1"), version=1)

    materialize(unreplicated)

    assert after_waiting(lambda: materialize(replicated)) is False


def transaction_findings(store):
    """Return what ``doctor`` reports about transactions, as text."""
    results = DatabaseChecks(store).run(skip=set(CHECKS) - {"long-transactions"})
    return str([finding for result in results for finding in result.findings])


@on_postgresql
def test_doctor_and_the_log_name_a_missing_standby(unreplicated, replicated, monkeypatch, caplog):
    caplog.set_level(logging.INFO)
    monkeypatch.setattr(server_checks, "_REPLICA_WAIT_SECONDS", 0)
    store = SqlAlchemyOutboxStore(replicated)
    store.table.create(unreplicated, checkfirst=True)
    calls = []

    def store_until_interrupted():
        with store_call(dt.timedelta(minutes=1)):
            calls.append(current_store_call.get())
            store.internals.transactions.write(
                lambda connection: store.store_in(connection, [a_message()])
            )

    assert transaction_findings(store) == "[]"
    with ThreadPoolExecutor(1) as thread:
        storing = thread.submit(store_until_interrupted)
        try:
            eventually(lambda: "for a synchronous replica" in transaction_findings(store))
        finally:
            calls[0].interrupt()  # as its timeout would
        with pytest.raises(OutboxStoreError, match="the call timed out after 60 s"):
            storing.result()

    assert "which timed out after 60 s" in caplog.text
    assert "a synchronous replica may be missing" in caplog.text
    assert "was lost" not in caplog.text


@pytest.mark.service("mariadb")
@pytest.mark.parametrize("ending", ["COMMIT", "autocommit"])
def test_a_timeout_does_not_end_the_wait_of_a_mariadb_commit(tmp_path, monkeypatch, caplog, ending):
    """KILL would make the commit visible, although no replica has it."""
    waiting = sa.text(
        "SELECT command FROM information_schema.processlist WHERE INSTR(state, 'semi-sync')"
    )
    with disposable("mariadb-cdc", tmp_path / "primary") as server:
        url = sa.make_url(server.url).set(drivername="mysql+pymysql")
        engine = sa.create_engine(url, poolclass=sa.NullPool)
        store = SqlAlchemyOutboxStore(sa.create_engine(url), separate_pool=True)
        store.table.create(engine)
        SqlAlchemyOutboxStore(engine).store([a_message()])
        store.backlog()  # the first call on a connection always has a transaction
        transactions = store.internals.transactions
        run = transactions.write
        if ending == "autocommit":
            run = functools.partial(transactions.single, otherwise=pytest.fail)
        root = sa.create_engine(url.set(username="root", password=""), poolclass=sa.NullPool)
        with root.connect() as admin:
            admin.exec_driver_sql(
                "SET GLOBAL rpl_semi_sync_master_wait_point = AFTER_SYNC, "
                "GLOBAL rpl_semi_sync_master_timeout = 3600000, "
                "GLOBAL rpl_semi_sync_master_enabled = ON"
            )

        def commands():
            with engine.connect() as connection:
                return connection.scalars(waiting).all()

        def store_until_interrupted():
            with store_call(dt.timedelta(minutes=1)):
                calls.append(current_store_call.get())
                run(lambda connection: connection.execute(sa.delete(store.table)))

        calls = []
        with ThreadPoolExecutor(1) as thread:
            storing = thread.submit(store_until_interrupted)
            eventually(commands)
            calls[0].interrupt()  # as its timeout would
            with pytest.raises(OutboxStoreError):
                storing.result()

        assert commands() == ["Query"]
        assert store.backlog().pending == 1
        assert "a synchronous replica may be missing" in caplog.text
        monkeypatch.setattr(server_checks, "_REPLICA_WAIT_SECONDS", 0)
        assert "for a synchronous replica" in transaction_findings(store)
        store.close()
