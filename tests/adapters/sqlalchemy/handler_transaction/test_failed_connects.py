"""When a lazy transaction reserves a connection before its handler runs, and when that ends."""

import contextlib
import threading
from types import SimpleNamespace

import attrs
import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd.errors import InboxUnavailableError
from pragmatic_ddd_sqlalchemy.connections import timeouts
from pragmatic_ddd_sqlalchemy.handler_transaction import outages
from pragmatic_ddd_sqlalchemy.handler_transaction.transaction import (
    CONNECTION_SLOT,
    HandlerTransactions,
)
from tests.support.durable.fixtures import database, database_named, new_engine
from tests.support.durable.service import (
    TABLES,
    on_postgresql,
    on_servers,
    rows,
)
from tests.support.waiting import eventually

__all__ = ["database", "database_named", "new_engine"]


class TokenError(Exception):
    pass


@pytest.fixture
def clock(monkeypatch):
    """Stands still unless a test advances it, so that no connection is newer than a failure."""
    clock = SimpleNamespace(now=0.0)
    monkeypatch.setattr(outages, "monotonic", lambda: clock.now)
    monkeypatch.setattr(timeouts, "monotonic", lambda: clock.now)
    return clock


@attrs.define
class LazyCalls:
    """Runs lazy transactions, and notes how many connections each handler finds checked out."""

    engine: sa.Engine
    is_refusing: threading.Event = attrs.Factory(threading.Event)
    checked_out: list = attrs.Factory(list)
    sessions: orm.sessionmaker = attrs.field(init=False)
    transactions: HandlerTransactions = attrs.field(init=False)

    def __attrs_post_init__(self):
        self.sessions = orm.sessionmaker(self.engine)
        self.transactions = HandlerTransactions(self.sessions, TABLES.deliveries, is_lazy=True)
        sa.event.listen(self.engine, "do_connect", self._refuse)

    def run(self, event, handler=lambda _: None):
        def call(session):
            self.checked_out.append((event, self.engine.pool.checkedout()))
            handler(session)

        def mark(connection):
            connection.execute(sa.delete(TABLES.deliveries))

        self.transactions.run(mark, call, (event,))

    def fail_to_connect(self, *events):
        self.engine.dispose()
        self.is_refusing.set()
        for event in events:
            with pytest.raises(InboxUnavailableError):
                self.run(event)
        self.is_refusing.clear()

    def _refuse(self, *_):
        if self.is_refusing.is_set():
            raise TokenError


@pytest.fixture
def calls(new_engine, clock):
    return LazyCalls(new_engine(pool_size=2, max_overflow=0, pool_timeout=1))


@on_servers
def test_a_new_connection_ends_the_reservations(calls, clock):
    calls.fail_to_connect("failed", "held back")
    clock.now += 1

    calls.run("failed")
    calls.run("next")

    assert calls.checked_out == [("failed", 0), ("failed", 0), ("next", 0)]


@on_postgresql
def test_surviving_connections_end_them_five_seconds_after_the_last_failure(calls, clock):
    calls.run("before the outage")
    calls.is_refusing.set()
    calls.checked_out.clear()
    for failed_at in (1, 5):
        clock.now = failed_at
        with calls.engine.connect(), pytest.raises(InboxUnavailableError):
            calls.run("failed")

    clock.now = 9
    calls.run("first")
    clock.now = 11
    calls.run("second")

    # The handler that failed has seen the connection that this test held.
    assert calls.checked_out == [("failed", 1), ("first", 1), ("second", 0)]


@on_postgresql
def test_time_alone_does_not_end_them(calls, clock):
    calls.fail_to_connect("failed")
    clock.now += 3600

    calls.fail_to_connect("held back")

    assert calls.checked_out == [("failed", 0)]


@on_postgresql
def test_a_flapping_server_repeats_the_side_effect_of_an_event_only_twice(calls, clock):
    for _ in range(5):
        calls.fail_to_connect("unlucky")
        clock.now += 1
        calls.run("neighbor")
    calls.run("unlucky")

    assert [count for event, count in calls.checked_out if event == "unlucky"] == [0, 0, 1]
    assert calls.checked_out.count(("neighbor", 0)) == 5


@on_postgresql
def test_a_success_on_a_surviving_connection_repeats_no_further_side_effect(calls):
    calls.run("before the outage")
    calls.is_refusing.set()
    calls.checked_out.clear()

    for number in range(3):
        # A concurrent call has the only connection.
        with calls.engine.connect(), pytest.raises(InboxUnavailableError):
            calls.run(f"failed {number}")
        calls.run(f"handled {number}")

    called = [event for event, _ in calls.checked_out]
    assert called == ["failed 0", "handled 0", "handled 1", "handled 2"]


@on_postgresql
def test_the_transaction_still_begins_at_the_first_use(calls):
    tenants = []
    sa.event.listen(
        calls.sessions, "after_begin", lambda session, *_: tenants.append(session.info["tenant"])
    )
    calls.fail_to_connect("event")

    calls.run("event", lambda session: session.info.update(tenant="acme"))

    assert tenants == ["acme"]


@on_postgresql
def test_a_handler_that_fails_returns_its_reserved_connection(calls):
    calls.fail_to_connect("event")

    with pytest.raises(ZeroDivisionError):
        calls.run("event", lambda _: 1 / 0)

    assert (calls.checked_out[-1], calls.engine.pool.checkedout()) == (("event", 1), 0)


@on_postgresql
def test_a_handler_can_use_the_last_connection_for_a_session_of_its_own(new_engine, clock):
    calls = LazyCalls(new_engine(pool_size=1, max_overflow=0, pool_timeout=1))
    found = []

    def read_first(_):
        with calls.sessions() as session:
            found.append(session.scalar(sa.select(1)))

    calls.fail_to_connect("event")
    calls.run("event", read_first)

    assert found == [1]


@on_servers
def test_a_handler_is_not_called_again_while_its_connections_are_read_only(calls):
    def make_read_only(connection, _):
        is_postgresql = calls.engine.dialect.name == "postgresql"
        scope = "SESSION CHARACTERISTICS AS" if is_postgresql else "SESSION"
        connection.cursor().execute(f"SET {scope} TRANSACTION READ ONLY")
        connection.commit()

    sa.event.listen(calls.engine, "connect", make_read_only)
    for _ in range(3):
        with pytest.raises(InboxUnavailableError, match="read-only"):
            calls.run("event")
    sa.event.remove(calls.engine, "connect", make_read_only)
    calls.run("event")

    assert calls.checked_out == [("event", 0), ("event", 1)]


@on_postgresql
def test_other_errors_of_the_trial_write_do_not_keep_a_handler_waiting(new_engine, clock):
    calls = LazyCalls(new_engine(connect_args={"options": "-c search_path=elsewhere"}))

    @sa.event.listens_for(calls.sessions, "after_begin")
    def select_schema(_session, _transaction, connection):
        connection.exec_driver_sql("SET LOCAL search_path = public")

    calls.fail_to_connect("event")
    calls.run("event")

    assert calls.checked_out == [("event", 0), ("event", 1)]


@on_postgresql
def test_a_reserved_connection_has_no_open_transaction(calls, database):
    query = (
        "SELECT count(*) FROM pg_stat_activity "
        "WHERE datname = current_database() AND state = 'idle in transaction'"
    )
    counts = []
    calls.fail_to_connect("event")

    calls.run("event", lambda _: counts.extend(rows(database, query)))

    assert counts == [(0,)]


@on_postgresql
def test_a_call_takes_its_slot_first_and_holds_one_connection(calls):
    counts = []

    @contextlib.contextmanager
    def slot():
        counts.append(calls.engine.pool.checkedout())
        yield

    def use(session):
        session.connection()
        counts.append(calls.engine.pool.checkedout())

    calls.fail_to_connect("event")
    calls.sessions.configure(info={CONNECTION_SLOT: slot})

    calls.run("event", use)

    assert counts == [0, 1]


@on_postgresql
def test_the_call_that_ends_an_outage_takes_its_slot_again_at_the_first_use(calls, clock):
    steps = []

    @contextlib.contextmanager
    def slot():
        steps.append("taken")
        yield
        steps.append("released")

    calls.fail_to_connect("event")
    calls.sessions.configure(info={CONNECTION_SLOT: slot})
    clock.now += 1

    calls.run("event", lambda _: steps.append("handler"))

    assert steps == ["taken", "released", "handler", "taken", "released"]


@on_postgresql
def test_a_handler_is_not_called_with_a_connection_that_the_server_has_closed(calls, database):
    calls.fail_to_connect("event")
    [(pid,)] = rows(calls.engine, "SELECT pg_backend_pid()")
    query = f"SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE pid = {pid}"
    eventually(lambda: not rows(database, query))

    with pytest.raises(InboxUnavailableError):
        calls.run("event")

    assert calls.checked_out == [("event", 0)]
