"""The modes ``switching`` and ``cdc`` of the store. These tests play the connector's part."""

import contextlib
import copy
import datetime as dt

import pytest
import sqlalchemy as sa

from pragmatic_ddd import DomainEvent
from pragmatic_ddd.application.diagnosis import Severity
from pragmatic_ddd.application.outbox import (
    EagerOutboxPublisher,
    EventEncoding,
    OutboxRelay,
    OutboxRelayConfig,
)
from pragmatic_ddd.errors import ConfigurationError, EventSerializationError, OutboxStoreError
from pragmatic_ddd.ports import Delivered, FailedTry, OutboxStatus
from pragmatic_ddd.testing.faults import ScriptedPublisher
from pragmatic_ddd.testing.messages import A_MINUTE, a_message, a_reservation
from pragmatic_ddd_orjson import EventTypeRegistry, OrjsonEventSerializer
from pragmatic_ddd_sqlalchemy import SqlAlchemyOutbox, SqlAlchemyOutboxStore, outbox_archive_table
from pragmatic_ddd_sqlalchemy.backends.selection import backend_of
from pragmatic_ddd_sqlalchemy.operations import MessageFilter, OutboxOperations
from pragmatic_ddd_sqlalchemy.operations.doctor.checks import CHECKS, DatabaseChecks
from pragmatic_ddd_sqlalchemy.tables import UNCONFIRMED_AT
from tests.adapters.sqlalchemy.query_plans.statement_costs import (
    MariaDbMeter,
    PostgreSqlMeter,
    costs_of,
)
from tests.support.console_visitor import text_of, visitor_of
from tests.support.databases import outbox_database, own_database, sqlite_engine
from tests.support.sqlalchemy.databases import EVERY_DATABASE
from tests.support.sqlalchemy.outboxes import engine_of
from tests.support.waiting import eventually

ZERO = dt.timedelta()
LONG_AGO = dt.datetime(2020, 1, 1, tzinfo=dt.UTC)


@pytest.fixture(scope="module", params=EVERY_DATABASE[1:])
def shared_outbox(request, tmp_path_factory):
    with outbox_database(engine_of(request.param, tmp_path_factory.getbasetemp())) as database:
        yield database


@pytest.fixture
def outbox(shared_outbox):
    shared_outbox.clear()
    return shared_outbox


def store_of(outbox, mode, **options):
    return SqlAlchemyOutboxStore(outbox.engine, outbox.table, mode=mode, **options)


def rows(store):
    """Return the message id and state of each row, in id order."""
    return [
        (entry.message.message_id, "unconfirmed" if entry.is_unconfirmed else entry.status)
        for entry in OutboxOperations(store).search().entries
    ]


def confirm_all(store):
    return store.cdc.confirm(store.cdc.waiting_ids())


def claim(store):
    return store.claim_pending(batch_size=100, lease=A_MINUTE)


def relay_check(store, config=None):
    results = DatabaseChecks(store, config=config).run(skip=set(CHECKS) - {"relay"})
    return [finding for result in results for finding in result.findings]


def test_an_unconfirmed_row_is_not_backlog_and_is_purged_only_after_its_confirmation(outbox):
    store = store_of(outbox, "cdc")
    messages = [a_message("a", headers={"k": "é"}), a_message("b"), a_message("c", version=None)]
    store.store(messages[:1], reservation=a_reservation())
    store.store(messages[1:])

    backlog = store.backlog()
    assert (backlog.pending, backlog.oldest_unsent_age, backlog.unconfirmed) == (0, ZERO, 3)
    assert ZERO < backlog.oldest_unconfirmed_age < dt.timedelta(minutes=2)
    assert [store.find(message.message_id).message for message in messages] == messages
    assert store.purge(older_than=ZERO) == 0

    first, second, third = store.cdc.waiting_ids()
    assert store.cdc.waiting_ids(after_id=first, limit=1) == [second]
    assert store.cdc.confirm([first, second]) == 2
    assert store.cdc.confirm([first, second]) == 0
    assert store.find("a").receipt == "cdc"
    assert store.purge(older_than=ZERO) == 2
    assert store.cdc.waiting_ids() == [third]


@pytest.mark.parametrize("mode", ["switching", "cdc"])
def test_no_relay_or_eager_publisher_sends_through_a_store_in_another_mode(outbox, mode):
    (earlier,) = outbox.store().store([a_message("earlier", of="2")])
    store, publisher = store_of(outbox, mode), ScriptedPublisher()

    with EagerOutboxPublisher(store=store, publisher=publisher) as eager:
        assert eager.reserve(1) is None
        stored = store.store([a_message("new")], reservation=a_reservation())
        eager.announce([earlier, *stored], None)
        assert eager.wait_until_idle(ZERO)

    assert stored[0].claim is None
    assert store.claim([earlier.id], lease=A_MINUTE) == []
    assert OutboxRelay(store=store, publisher=publisher).run_once().claimed == 0
    state = "PENDING" if mode == "switching" else "unconfirmed"
    assert rows(store) == [("earlier", "PENDING"), ("new", state)]


def test_a_copy_of_a_store_inserts_in_its_own_mode(outbox):
    store = copy.copy(store_of(outbox, "cdc"))
    store.mode = "relay"

    store.store([a_message("a")])

    assert rows(store) == [("a", "PENDING")]


def test_a_relay_waits_for_the_release_and_then_sends_in_order(outbox):
    store_of(outbox, "cdc").store([a_message("a"), a_message("b")])
    store = outbox.store()
    store.store([a_message("c")])

    with pytest.raises(ConfigurationError, match="cdc release"):
        claim(store)
    assert "cdc release" in relay_check(store, OutboxRelayConfig())[0].fix

    assert store.cdc.release() == 2
    assert [row.message.message_id for row in claim(store)] == ["a", "b", "c"]


def test_a_running_relay_stops_once_it_has_measured_an_unconfirmed_row(outbox):
    store = outbox.store()
    assert claim(store) == []
    store_of(outbox, "cdc").store([a_message()])

    store.backlog()

    with pytest.raises(ConfigurationError, match="cdc release"):
        claim(store)


def test_an_eager_publisher_does_not_overtake_an_unconfirmed_row(outbox, caplog):
    store_of(outbox, "cdc").store([a_message("a")])
    store = outbox.store()

    with EagerOutboxPublisher(store=store, publisher=ScriptedPublisher()) as eager:
        reservation = eager.reserve(1)
        eager.announce(store.store([a_message("b")], reservation=reservation), reservation)
        assert eager.wait_until_idle(A_MINUTE)

    assert rows(store) == [("a", "unconfirmed"), ("b", "PENDING")]
    assert "cdc release" in caplog.text


def test_rows_of_other_modes_are_in_the_snapshot_and_confirmed_except_dead_letters(outbox):
    relay, store = outbox.store(), store_of(outbox, "cdc")
    relay.store([a_message(name, of=name) for name in ("sent", "dead", "claimed")])
    sent, dead, _ = claim(relay)
    relay.mark_sent([Delivered(claimed=sent, receipt="0@1")])
    relay.mark_failed([FailedTry(claimed=dead, error="no")])
    store_of(outbox, "switching").store([a_message("pending")])
    store.store([a_message("new")])
    columns = outbox.table.c
    snapshot = sa.select(columns.message_id).where(sa.text(store.cdc.snapshot_condition))

    found = store.cdc.read(
        lambda connection: connection.scalars(snapshot.order_by(columns.id)).all()
    )

    assert found == ["dead", "claimed", "pending", "new"]
    assert confirm_all(store) == 3
    assert [state for _, state in rows(store)] == ["SENT", "FAILED", "SENT", "SENT", "SENT"]


def test_resent_rows_are_inserted_again_in_order_instead_of_being_confirmed(outbox):
    store = store_of(outbox, "cdc")
    old = store.store([a_message("a"), a_message("b")])
    confirm_all(store)
    old += store.store([a_message("c")])

    # The command line may not know the mode.
    assert OutboxOperations(outbox.store()).resend(since=LONG_AGO) == 3
    assert store.cdc.confirm([old[-1].id]) == 0  # an id that was read before the resend

    assert rows(store) == [(name, "unconfirmed") for name in "abc"]
    assert min(store.cdc.waiting_ids()) > old[-1].id
    assert store.cdc.confirm([row.id for row in old]) == 0
    assert confirm_all(store) == 3


@pytest.mark.parametrize(("mode", "state"), [("cdc", "unconfirmed"), ("switching", "PENDING")])
def test_a_replayed_row_is_inserted_again(outbox, mode, state):
    relay, store = outbox.store(), store_of(outbox, mode)
    (old,) = relay.store([a_message("a")])
    relay.mark_failed([FailedTry(claimed=claim(relay)[0], error="no")])
    store.skip(["a"], by="ana", reason="later")
    store.replay(["a"], out_of_order=True)

    assert confirm_all(store) == 0

    assert rows(store) == [("a", state)]
    assert store.find("a").id > old.id
    assert confirm_all(store) == 1


@pytest.mark.parametrize("mode", ["switching", "cdc"])
def test_an_event_that_is_too_large_with_its_headers_is_rejected_before_the_commit(outbox, mode):
    store, payload = store_of(outbox, mode, largest_record_bytes=3000), b'"%s"' % (b"x" * 1500)
    store.store([a_message("fits", payload=payload)])

    with pytest.raises(EventSerializationError, match="connector accepts at most 3000"):
        store.store([a_message(), a_message(payload=payload, headers={"k": "é" * 100})])

    assert len(rows(store)) == 1


class Packed(DomainEvent, name="test.packed"):
    pass


class BinarySerializer(OrjsonEventSerializer):
    content_type = "application/octet-stream"

    def serialize(self, event):
        return b"\xff"


@pytest.mark.parametrize("mode", ["switching", "cdc"])
def test_an_outbox_that_is_wired_by_hand_rejects_a_new_binary_payload(outbox, mode):
    encoding = EventEncoding(serializer=BinarySerializer(EventTypeRegistry(Packed)))
    store, event = store_of(outbox, mode), Packed(aggregate_id="1")
    wired = SqlAlchemyOutbox(store=store, encoding=encoding)

    with pytest.raises(EventSerializationError, match="change data capture cannot send"):
        wired.encoding.encode(event, aggregate_type="parcel")

    # A relay's outbox may share the encoding, and what it has encoded, such as a timer, is kept.
    store.store([encoding.encode(event, aggregate_type="parcel")])
    assert len(rows(store)) == 1


def test_a_resent_row_that_is_too_large_becomes_a_dead_letter(outbox):
    relay, store = outbox.store(), store_of(outbox, "cdc", largest_record_bytes=2000)
    relay.store([a_message("large", payload=b'"%s"' % (b"x" * 1000)), a_message("small", of="2")])
    assert store.cdc.oversized_ids() == ["large"]
    relay.mark_sent([Delivered(claimed=row, receipt="") for row in claim(relay)])
    OutboxOperations(store).resend(since=LONG_AGO)

    confirm_all(store)

    assert rows(store) == [("large", "FAILED"), ("small", "unconfirmed")]
    assert "at most 2000" in store.find("large").last_error


def test_operations_do_not_take_the_mark_for_a_time(outbox):
    store = store_of(outbox, "cdc")
    operations = OutboxOperations(store)
    store.store([a_message("a")])

    status = operations.status()

    assert (status.pending, status.sent_per_second, status.unconfirmed) == (0, 0, 1)
    assert sum(interval.sent for interval in operations.activity(intervals=2)) == 0
    assert operations.count(MessageFilter(sent_since=LONG_AGO)) == 0
    assert operations.count(MessageFilter(only_unconfirmed=True)) == 1
    assert operations.resend(since=LONG_AGO, until=operations.database_time()) == 0
    assert (store.find("a").status, store.find("a").sent_at) == (OutboxStatus.SENT, None)
    assert relay_check(store, OutboxRelayConfig()) == []


def test_the_console_and_doctor_show_the_lag(outbox):
    store = store_of(outbox, "cdc")
    store.store([a_message("a")])
    with outbox.engine.begin() as connection:
        connection.execute(outbox.table.update().values(created_at=LONG_AGO))
    visitor = visitor_of(store)

    assert "1 unconfirmed" in text_of(visitor.get("/"))
    for page in map(text_of, map(visitor.get, ("/messages", "/message?id=a"))):
        assert "Unconfirmed" in page
        assert "9999-01" not in page
    (finding,) = relay_check(store)
    assert finding.severity is Severity.ERROR
    assert "the connector lags by" in finding.problem


@pytest.mark.parametrize("name", EVERY_DATABASE[1:])
def test_only_confirmed_rows_are_archived(name, tmp_path):
    archive = outbox_archive_table(sa.MetaData())
    with own_database(name, tmp_path) as url, outbox_database(sa.create_engine(url)) as outbox:
        archive.create(outbox.engine)
        with contextlib.closing(store_of(outbox, "cdc", archive=archive)) as store:
            store.store([a_message("a")])
            confirm_all(store)
            store.store([a_message("b")])

            store.purge(older_than=ZERO)

        with outbox.engine.connect() as connection:
            assert connection.scalars(sa.select(archive.c.message_id)).all() == ["a"]


def test_an_invalid_mode_is_rejected_at_construction(tmp_path):
    engine = sqlite_engine(tmp_path)
    with pytest.raises(ConfigurationError, match="PostgreSQL, MariaDB or MySQL, got SQLite"):
        SqlAlchemyOutboxStore(engine, mode="cdc")
    with pytest.raises(ValueError, match="one of relay, switching, cdc, got 'debezium'"):
        SqlAlchemyOutboxStore(engine, mode="debezium")
    parts = {"store": SqlAlchemyOutboxStore(engine), "publisher": ScriptedPublisher()}
    for kind in (OutboxRelay, EagerOutboxPublisher):
        with pytest.raises(ConfigurationError, match='mode="cdc"'):
            kind(**parts, config=OutboxRelayConfig(mode="cdc"))


def estimated_unconfirmed_entries(outbox):
    """Return MySQL's estimate, which includes the index entries that InnoDB has yet to purge."""
    explain = f"EXPLAIN FORMAT=TRADITIONAL SELECT id FROM {outbox.table} WHERE sent_at = %s"
    with outbox.engine.connect() as connection:
        return connection.exec_driver_sql(explain, (UNCONFIRMED_AT,)).one().rows


def test_confirmed_rows_are_not_read_even_with_statistics_from_an_outage(outbox):
    store = store_of(outbox, "cdc")
    store.store([a_message(of=str(number)) for number in range(1000)])
    is_postgresql = outbox.engine.dialect.name == "postgresql"
    with outbox.engine.begin() as connection:
        connection.exec_driver_sql(f"ANALYZE {'' if is_postgresql else 'TABLE'} {outbox.table}")
    confirm_all(store)
    store.store([a_message(), a_message()])
    if not is_postgresql and not outbox.engine.dialect.is_mariadb:
        # Until the purge, the range is as large as the table, so MySQL scans the whole index.
        eventually(lambda: estimated_unconfirmed_entries(outbox) < 100)
    meter = PostgreSqlMeter("force_custom_plan") if is_postgresql else MariaDbMeter()
    sql = backend_of(outbox.engine.dialect).cdc(outbox.table, outbox.engine.dialect)

    with costs_of(outbox.engine, outbox.table, meter, statements=sql) as costs:
        store.cdc.lag()
        store.cdc.confirmable_ids(["absent"])
        store.cdc.store_again([row.id for row in store.cdc.waiting(store.cdc.waiting_ids())])
        store.cdc.release()
        store.cdc.check_released()
        store.cdc.confirm([0, *store.cdc.waiting_ids()])

    assert {"lag", "waiting_ids", "confirm", "release", "requeued_ids"} <= costs.most.keys()
    assert {"confirmable_ids", "waiting", "lock_confirmable"} <= costs.most.keys()
    assert max(costs.most.values()) < 100, costs.most


def test_rows_that_were_read_on_another_server_are_not_confirmed(outbox):
    store = store_of(outbox, "cdc")
    store.store([a_message("paid")])

    with pytest.raises(OutboxStoreError, match="restarted or failed over"):
        store.cdc.pinned_to("another server").confirm(store.cdc.waiting_ids())

    assert rows(store) == [("paid", "unconfirmed")]
