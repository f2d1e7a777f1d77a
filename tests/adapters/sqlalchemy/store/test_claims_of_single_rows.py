"""On MySQL and MariaDB, the eager publisher claims a single new row with one UPDATE."""

import contextlib
import datetime as dt

import attrs
import pytest
import sqlalchemy as sa

from pragmatic_ddd.application.outbox import EagerOutboxPublisher
from pragmatic_ddd.errors import OutboxStoreError
from pragmatic_ddd.ports import Delivered, FailedTry, OutboxStatus
from pragmatic_ddd.testing.faults import ScriptedPublisher
from pragmatic_ddd.testing.messages import A_MINUTE, a_message, message_ids
from pragmatic_ddd_sqlalchemy import SqlAlchemyOutboxStore
from tests.support.databases import mariadb_engine, outbox_database
from tests.support.sqlalchemy.statements import rows_read_on_mysql, statements_of
from tests.support.waiting import eventually

pytestmark = pytest.mark.service("mariadb")


@pytest.fixture
def outbox():
    engine = mariadb_engine("REPEATABLE READ")
    # The store copies the engine, and a copy sees later listeners only if there was one before.
    sa.event.listen(engine, "before_cursor_execute", lambda *_: None)

    @sa.event.listens_for(engine, "connect")
    def limit_lock_waits(dbapi_connection, _):
        with dbapi_connection.cursor() as cursor:
            cursor.execute("SET SESSION innodb_lock_wait_timeout = 1")

    with outbox_database(engine) as outbox:
        yield outbox


@pytest.fixture
def store(outbox):
    store = SqlAlchemyOutboxStore(outbox.engine, outbox.table, separate_pool=True)
    for _ in range(3):  # the first calls set up the connection
        store.claim_pending(batch_size=10, lease=A_MINUTE)
    yield store
    store.close()


def two_versions(store):
    return store.store([a_message("first", version=1), a_message("second", version=2)])


def claim(store, stored):
    return message_ids(store.internals.claim_single(stored, lease=A_MINUTE))


def test_a_claim_and_its_result_take_one_statement_each(store, outbox):
    first, _ = two_versions(store)

    with statements_of(outbox.engine) as statements:
        (claimed,) = store.internals.claim_single(first, lease=A_MINUTE)
        marked = store.mark_sent([Delivered(claimed=claimed, receipt="ok")])

    assert [statement.split()[0] for statement in statements] == ["UPDATE", "UPDATE"]
    assert marked == 1
    assert claimed.message == first.message
    assert claimed.stored_at == first.stored_at is not None


def test_a_claim_does_not_read_the_backlog_of_its_aggregate(store, outbox):
    backlog = store.store([a_message(version=version) for version in range(1, 300)])

    with rows_read_on_mysql(outbox.engine) as counts:
        claimed = [len(claim(store, stored)) for stored in (backlog[0], backlog[-1])]

    assert claimed == [1, 0]
    assert 0 < sum(counts) < 100


def test_an_idle_poll_takes_one_statement(store, outbox):
    with statements_of(outbox.engine) as statements:
        assert store.claim_pending(batch_size=10, lease=A_MINUTE) == []

    two_versions(store)
    assert len(statements) == 1
    assert len(store.claim_pending(batch_size=10, lease=A_MINUTE)) == 2


def test_a_claimed_row_has_one_owner_until_its_lease_ends(store):
    first, _ = two_versions(store)

    assert claim(store, first) == ["first"]

    entry = store.find("first")
    assert entry.status is OutboxStatus.PROCESSING
    assert entry.due_at >= entry.created_at + A_MINUTE
    assert claim(store, first) == []
    assert store.claim_pending(batch_size=10, lease=A_MINUTE) == []


def test_a_row_is_claimed_only_after_its_predecessor_is_sent(store):
    first, second = two_versions(store)
    assert claim(store, second) == []
    (claimed,) = store.internals.claim_single(first, lease=A_MINUTE)
    assert claim(store, second) == []

    store.mark_sent([Delivered(claimed=claimed, receipt="ok")])

    assert claim(store, second) == ["second"]


def test_a_row_that_has_failed_is_left_to_the_relay(store):
    first, _ = two_versions(store)
    (claimed,) = store.internals.claim_single(first, lease=A_MINUTE)
    store.retry_later([FailedTry(claimed=claimed, error="no", retry_in=dt.timedelta())])

    assert claim(store, first) == []


def test_a_row_id_that_a_failover_has_given_to_another_message_is_not_claimed(store):
    first, _ = two_versions(store)
    lost = attrs.evolve(first, message=a_message("lost", version=1))

    assert claim(store, lost) == []


def test_a_claim_waits_for_no_lock(store, outbox):
    first, second = two_versions(store)
    (other,) = store.store([a_message("other", of="other")])
    sending = sa.update(outbox.table).filter_by(id=first.id).values(status="SENT")

    with outbox.engine.connect() as stalled, statements_of(outbox.engine) as statements:
        stalled.execute(sending)
        claimed = [claim(store, stored) for stored in (first, second, other)]

    assert claimed == [[], [], ["other"]]
    assert len(statements) == 4  # a lock timeout would be retried


def test_a_claim_whose_response_is_lost_does_not_wait_for_its_lease(store, outbox):
    first, _ = two_versions(store)

    def lose_response(connection, *_):
        raise sa.exc.OperationalError(None, None, connection.dialect.loaded_dbapi.Error("lost"))

    sa.event.listen(outbox.engine, "after_cursor_execute", lose_response, once=True)
    with pytest.raises(OutboxStoreError):
        claim(store, first)

    assert store.find("first").status is OutboxStatus.PROCESSING
    assert len(store.claim_pending(batch_size=10, lease=A_MINUTE)) == 2


@pytest.mark.parametrize("kind", ["subclass", "wrapper"])
def test_an_overridden_claim_gets_a_single_row_too(store, outbox, kind):
    claimed_ids = []

    class Subclass(SqlAlchemyOutboxStore):
        def claim(self, ids, *, lease):
            claimed_ids.extend(ids)
            return super().claim(ids, lease=lease)

    class Wrapper:
        def claim(self, ids, *, lease):
            claimed_ids.extend(ids)
            return store.claim(ids, lease=lease)

        def __getattr__(self, name):
            return getattr(store, name)

    subclassed = Subclass(outbox.engine, outbox.table, separate_pool=True)
    custom_store = subclassed if kind == "subclass" else Wrapper()
    eager = EagerOutboxPublisher(store=custom_store, publisher=ScriptedPublisher())
    (stored,) = store.store([a_message("first")])

    with contextlib.ExitStack() as cleanup:
        cleanup.callback(subclassed.close)
        cleanup.callback(eager.shutdown)
        eager.announce([stored], None)
        eventually(lambda: store.find("first").status is OutboxStatus.SENT)

    assert claimed_ids == [stored.id]
