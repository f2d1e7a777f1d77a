"""The connector on real databases, Kafka and Kafka Connect."""

import datetime as dt
import json
import shutil
import subprocess
import threading

import attrs
import pytest
import sqlalchemy as sa
from confluent_kafka.admin import AdminClient

from pragmatic_ddd.application.configuration import MappingConfigurationSource
from pragmatic_ddd.application.events import ConfigurableTopicResolver
from pragmatic_ddd.ports import Delivered
from pragmatic_ddd_cdc import CdcError, heartbeat
from pragmatic_ddd_kafka import KafkaEventManager
from pragmatic_ddd_kafka.messages import received
from pragmatic_ddd_local import CountingMetrics
from pragmatic_ddd_orjson import EventTypeRegistry, OrjsonEventSerializer
from pragmatic_ddd_sqlalchemy import outbox_table
from tests.adapters.cdc.outbox import (
    PAID,
    PARTITIONS,
    SHIPPED,
    a_message,
    an_outbox,
    database_server,
)
from tests.support import servers
from tests.support.shops.kafka import Topics, a_config, as_user, eventually

pytestmark = [pytest.mark.slow, pytest.mark.service("kafka"), pytest.mark.timeout(600)]
on_postgresql = pytest.mark.parametrize("database", ["postgresql"])
on_binlog = pytest.mark.parametrize("database", ["mariadb", "mysql"])

_LARGE_BACKLOG_SECONDS = 240

TRACEPARENT = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01"
TIME = '"occurred_at":"2026-01-02T03:04:05.000006+09:00"'
VARIANTS = [
    {},
    {
        "aggregate_id": "订单-😀",
        "payload": f'{{"aggregate_id":"订单-😀",{TIME},"a":"$1\\\\"}}'.encode(),
    },
    {"aggregate_id": "Größe", "aggregate_version": None, "event_index": 3, "event_version": 2},
    {"aggregate_id": "1.0", "aggregate_version": 2**40, "event_type": SHIPPED},
    {"aggregate_id": "[a]", "event_type": "shop.order.unlisted"},
    {"headers": {"correlation-id": "c", "traceparent": TRACEPARENT, "größe": '"\\é', "empty": ""}},
    {"headers": {"note": f' "traceparent": "{TRACEPARENT}"'}},
    {"payload": f'{{"inner":{{{TIME}}}}}'.encode()},
    {"payload": f'{{"text":"{"😀" * 1100}",{TIME}}}'.encode()},
    {"payload": f'{{"aggregate_id":"occurred_at",{TIME}}}'.encode()},
    {"payload": f'{{{TIME},\n"text":"{"x" * 999_000}"}}'.encode()},
]


@pytest.mark.parametrize("extract_headers", [True, False])
def test_records_equal_those_of_the_relay(outbox, extract_headers):
    settings = attrs.evolve(outbox.cdc.settings, extract_headers=extract_headers)
    outbox.cdc = outbox.connector(settings=settings)
    absent = ["ce_correlationid", *([] if extract_headers else ["ce_time", "ce_traceparent"])]

    def messages(phase):
        return [a_message(f"{phase}-é{index}", **variant) for index, variant in enumerate(VARIANTS)]

    outbox.store.store(messages("snapshot"))
    outbox.start()
    outbox.store.store(messages("stream"))
    outbox.confirm_all()
    serializer = OrjsonEventSerializer(EventTypeRegistry())
    with KafkaEventManager(a_config(), serializer, outbox.cdc.topics, source="/shop") as relay:
        for message in messages("snapshot") + messages("stream"):
            relay.publish_stored(message)

    pairs = {}
    for record in outbox.records() + outbox.records(".out"):
        pairs.setdefault(received(record).message.message_id, []).append(record)
    assert len(pairs) == 2 * len(VARIANTS)
    for captured, relayed in pairs.values():
        assert (captured.partition_id, captured.key) == (relayed.partition_id, relayed.key)
        assert captured.value == relayed.value
        assert received(captured) == received(relayed)
        actual, expected = dict(captured.headers), dict(relayed.headers)
        assert len(actual) == len(captured.headers)
        assert json.loads(actual.pop("ce_headers")) == received(relayed).message.headers
        for name in ("ce_headers", *absent):
            expected.pop(name, None)
        assert actual == {"ce_aggregateversion": None} | expected


def test_the_snapshot_neither_resends_nor_reorders(outbox):
    relayed = outbox.in_mode("relay")
    relayed.store([a_message("sent")])
    (claim,) = relayed.claim_pending(batch_size=1, lease=dt.timedelta(minutes=1))
    relayed.mark_sent([Delivered(claimed=claim, receipt="by a relay")])
    relayed.store([a_message("1"), a_message("2")])
    outbox.add("3", "4")
    outbox.sql("UPDATE outbox_message SET receipt = NULL WHERE message_id IN ('1', '3')")

    outbox.start()
    outbox.confirm_all()

    assert outbox.sent_ids() == ["1", "2", "3", "4"]


def test_any_schema_and_table_name_is_captured(database, admin_url, connect_url):
    names = {"table": "Out box+(ü)", "schema": "My.Shop" if database == "postgresql" else None}
    with an_outbox(admin_url(database), connect_url, **names) as outbox:
        outbox.add("1", "2")
        outbox.store.cdc.confirm(outbox.store.cdc.waiting_ids(limit=1))
        outbox.start()
        outbox.add("3")
        outbox.confirm_all()

        assert outbox.sent_ids() == ["2", "3"]


def test_apply_updates_and_resumes_and_remove_leaves_nothing(outbox):
    with pytest.raises(CdcError, match="missing topics"):
        outbox.cdc.apply()
    outbox.add("1")
    outbox.wait_for_rejection("does not exist")
    outbox.create_topics()
    assert (outbox.cdc.apply(dry_run=True), outbox.cdc.status().state) == ("created", "MISSING")
    outbox.start()
    assert outbox.cdc.apply() == "unchanged"
    outbox.confirm_all()

    outbox.cdc = outbox.connector(source="/other")
    assert "differs in transforms.source.static.value" in outbox.problems()[0]
    outbox.connect("PUT", "/pause")
    assert outbox.cdc.apply() == "updated"
    outbox.wait_until_ready()
    outbox.connect("PUT", "/pause")
    outbox.wait_for_rejection("PAUSED")
    outbox.add("2")
    assert outbox.cdc.apply() == "restarted"
    outbox.confirm_all()
    assert outbox.sent_ids() == ["1", "2"]

    outbox.add("3")
    in_relay_mode = outbox.connector(store=outbox.in_mode("relay"))
    with pytest.raises(CdcError, match=r"outbox\.mode is cdc"):
        outbox.cdc.remove()
    with pytest.raises(CdcError, match="cdc release"):
        in_relay_mode.remove()
    outbox.store.cdc.release()
    assert in_relay_mode.remove()
    eventually(lambda: outbox.cdc.status().state == "MISSING")
    assert not in_relay_mode.remove()


def test_a_row_that_commits_after_its_successor_is_confirmed_only_once_sent(outbox):
    outbox.start()
    with outbox.store.engine.begin() as connection:
        outbox.store.store_in(connection, [a_message("late", aggregate_id="2")])
        outbox.add("early")
        outbox.confirm_all()
    outbox.confirm_all()

    assert sorted(outbox.sent_ids()) == ["early", "late"]


def test_restarts_in_the_middle_of_transactions_lose_and_reorder_nothing(outbox):
    outbox.start()
    ids = []
    for _ in range(6):
        for size in (1, 2000, 3, 700):
            new = [str(len(ids) + number) for number in range(size)]
            outbox.add(*new)
            ids += new
        outbox.connect("POST", "/tasks/0/restart")
        outbox.confirm_all()

    assert list(dict.fromkeys(outbox.sent_ids())) == ids


def test_an_interrupted_snapshot_loses_and_reorders_nothing(outbox):
    slow = ("max.batch.size=1", "max.queue.size=2", "poll.interval.ms=100")
    outbox.cdc = outbox.connector(settings=attrs.evolve(outbox.cdc.settings, properties=slow))
    ids = [str(number) for number in range(20_000)]
    outbox.add(*ids)
    outbox.create_topics()
    outbox.cdc.apply()
    eventually(outbox.cdc._api.offset, seconds=60)
    outbox.stop()
    assert outbox.cdc._api.offset()["snapshot"]
    outbox.add("between")
    outbox.cdc = outbox.connector()
    outbox.cdc._api.update(outbox.cdc.config())
    outbox.cdc._api.resume()  # as after the loss of a worker
    outbox.wait_until_ready(_LARGE_BACKLOG_SECONDS)
    outbox.add("after")
    outbox.confirm_all(_LARGE_BACKLOG_SECONDS)

    assert list(dict.fromkeys(outbox.sent_ids())) == [*ids, "between", "after"]


@on_postgresql
@pytest.mark.parametrize("isolation", ["read committed", "repeatable read"])
def test_a_snapshot_with_an_old_slot_does_not_miss_a_commit_that_waits_for_a_standby(
    outbox, isolation
):
    def commit():
        with outbox.store.engine.begin() as connection:
            connection.exec_driver_sql("SET LOCAL synchronous_commit = on")
            outbox.store.store_in(connection, [a_message("stalled")])

    def is_past_the_commit():
        query = "SELECT FROM pg_stat_activity WHERE query LIKE 'CREATE_REPLICATION_SLOT%'"
        return outbox.cdc.status().is_ready or outbox.sql(query)

    outbox.start()
    outbox.stop()
    outbox.cdc._api.delete_offsets()  # as if the first snapshot had been interrupted
    outbox.sql(
        f"ALTER ROLE {outbox.name}_cdc SET default_transaction_isolation = '{isolation}'",
        "ALTER SYSTEM SET synchronous_commit = local",
        "ALTER SYSTEM SET synchronous_standby_names = absent",
        "SELECT pg_reload_conf()",
        "CHECKPOINT",  # the checkpointer applies the setting
    )
    writer = threading.Thread(target=commit)
    try:
        writer.start()
        eventually(lambda: outbox.sql("SELECT FROM pg_stat_activity WHERE wait_event = 'SyncRep'"))
        outbox.cdc._api.resume()
        eventually(is_past_the_commit, outbox.cdc.status, seconds=60)
    finally:
        outbox.sql(
            "ALTER SYSTEM RESET synchronous_standby_names",
            "ALTER SYSTEM RESET synchronous_commit",
            "SELECT pg_reload_conf()",
        )
        writer.join()
    outbox.confirm_all()

    assert outbox.sent_ids() == ["stalled"]


@on_postgresql
def test_an_idle_outbox_releases_the_wal_of_other_tables(outbox):
    outbox.start()
    ((end,),) = outbox.sql(
        "CREATE TABLE other AS SELECT generate_series(1, 10000)", "SELECT pg_current_wal_lsn()"
    )
    query = f"SELECT confirmed_flush_lsn > '{end}' FROM pg_replication_slots WHERE active"

    eventually(lambda: outbox.sql(query) == [(True,)])
    assert outbox.sql("SELECT pubinsert, pubupdate, pubdelete FROM pg_publication") == [
        (True, False, False)
    ]


@on_postgresql
def test_the_heartbeat_does_not_reach_another_slot_and_still_releases_the_wal(outbox, monkeypatch):
    monkeypatch.setattr(heartbeat, "_IDLE_SECONDS", 0.5)
    other = f"{outbox.name}_other"
    outbox.sql(f"SELECT pg_create_logical_replication_slot('{other}', 'test_decoding')")
    try:
        outbox.start()
        ((end,),) = outbox.sql(
            "CREATE TABLE other AS SELECT generate_series(1, 1000)", "SELECT pg_current_wal_lsn()"
        )
        query = f"SELECT confirmed_flush_lsn > '{end}' FROM pg_replication_slots WHERE active"
        eventually(lambda: outbox.cdc.confirm() == 0 and outbox.sql(query) == [(True,)])
        outbox.cdc = outbox.connector(settings=attrs.evolve(outbox.cdc.settings, read_back=False))
        outbox.add("1")
        outbox.confirm_all()

        changes = outbox.sql(f"SELECT data FROM pg_logical_slot_get_changes('{other}', NULL, NULL)")
    finally:
        outbox.sql(f"SELECT pg_drop_replication_slot('{other}')")

    assert not [change for (change,) in changes if change.startswith("message:")]
    assert outbox.sent_ids() == ["1"]
    assert outbox.sql("SELECT message_id FROM outbox_message") == [("1",)]


@on_postgresql
@pytest.mark.parametrize("loss", ["dropped", "recreated", "deleted with its connector"])
def test_rows_are_sent_after_the_loss_of_the_slot(outbox, loss):
    outbox.start()
    outbox.add("1")
    outbox.confirm_all()
    outbox.stop()
    outbox.cdc._log._drop_slot()
    outbox.add("2")
    if loss == "recreated":
        outbox.sql(f"SELECT pg_create_logical_replication_slot('{outbox.cdc.name}', 'pgoutput')")
    if loss == "deleted with its connector":
        outbox.connect("DELETE", "")
        eventually(lambda: outbox.cdc.status().state == "MISSING")
        assert outbox.cdc.apply() == "created"
    else:
        outbox.connect("PUT", "/resume")
    outbox.confirm_all()

    assert outbox.sent_ids() == ["1", "2"]


@pytest.mark.parametrize("database", ["postgresql", "mariadb"])
def test_rows_are_sent_after_a_restore_although_the_log_has_caught_up(
    database, connect_url, tmp_path, caplog
):
    def write_to_another_table(rows):
        series = "generate_series(1, {}) AS s" if database == "postgresql" else "seq_1_to_{}"
        outbox.sql("FLUSH BINARY LOGS" if database == "mariadb" else "CHECKPOINT")
        outbox.sql(f"CREATE TABLE other_{rows} AS SELECT * FROM {series.format(rows)}")

    def copy_while_down(source, target):
        server.kill()
        shutil.rmtree(target, ignore_errors=True)
        subprocess.run(["cp", "-a", source, target], check=True)
        server.start()
        outbox.store.engine.dispose()

    with (
        database_server(database, tmp_path / "server") as (server, url),
        an_outbox(url, connect_url) as outbox,
    ):
        data, backup = tmp_path / "server" / "data", tmp_path / "backup"
        outbox.reconnect_quickly()
        outbox.start()
        outbox.add("1")
        outbox.confirm_all()
        copy_while_down(data, backup)
        write_to_another_table(100_000)
        beyond_backup = outbox.cdc._log.state().end
        outbox.add("2")
        outbox.confirm_all()
        # A row is confirmed once it is on Kafka, which can be before Connect commits its offset.
        eventually(lambda: (outbox.cdc._read().sent or 0) >= beyond_backup, seconds=60)

        copy_while_down(backup, data)
        outbox.add("3")
        outbox.wait_for_rejection("ahead of the database's log")
        assert "stopping it and deleting the offset" in caplog.text
        write_to_another_table(200_000)
        write_to_another_table(200_001)
        outbox.add("4")
        outbox.cdc.apply()
        outbox.confirm_all()

        assert list(dict.fromkeys(outbox.sent_ids())) == ["1", "2", "3", "4"]


def move_offset(outbox, position):
    (entry,) = outbox.connect("GET", "/offsets")["offsets"]
    entry["offset"] |= dict.fromkeys(("lsn", "lsn_proc", "lsn_commit"), position)
    outbox.connect("PATCH", "/offsets", {"offsets": [entry]})


@on_postgresql
def test_apply_does_not_trust_the_offset_of_a_stopped_connector(outbox):
    outbox.start()
    outbox.add("1")
    outbox.confirm_all()
    outbox.stop()  # as if a relay had died before it could delete an offset that was ahead
    outbox.add("2")
    outbox.sql("CREATE TABLE other AS SELECT generate_series(1, 1000)")
    move_offset(outbox, outbox.cdc._log.state().end)

    action = outbox.cdc.apply()
    outbox.add("3")
    outbox.confirm_all()

    assert (action, outbox.sent_ids()) == ("reset", ["1", "2", "3"])


@on_postgresql
def test_rows_that_a_publication_left_out_for_a_while_are_sent_again(outbox):
    metrics = CountingMetrics()
    outbox.cdc = outbox.connector(metrics=metrics)
    outbox.start()
    outbox.sql(f"ALTER PUBLICATION {outbox.cdc.name} DROP TABLE outbox_message")
    outbox.add("1", "2")
    outbox.sql(f"ALTER PUBLICATION {outbox.cdc.name} ADD TABLE outbox_message")
    outbox.add("3")

    outbox.confirm_all()

    assert (outbox.sent_ids(), metrics.count("skipped_by_connector")) == (["3", "1", "2"], 2)


@on_postgresql
def test_without_read_permission_nothing_is_confirmed_and_doctor_fails(outbox):
    outbox.start()
    assert not any("read back" in finding.problem for finding in outbox.cdc.diagnose())
    user = as_user("restricted", "restricted", at=servers.kafka_sasl_bootstrap())
    outbox.cdc = outbox.connector(kafka=a_config(**user))
    outbox.add("1")

    outbox.wait_for_rejection("cannot be read back")

    (finding,) = [finding for finding in outbox.cdc.diagnose() if "read back" in finding.problem]
    assert finding.severity == "error"
    assert f"Read on {outbox.name}, {outbox.name}.out;" in finding.fix


def test_apply_and_doctor_warn_about_the_known_causes_of_skips(
    outbox, database, caplog, monkeypatch
):
    outbox.start()
    assert "Debezium" not in repr(outbox.cdc.diagnose())
    assert not caplog.records
    monkeypatch.setattr("pragmatic_ddd_cdc.connector._MIN_DEBEZIUM", (3, 10, 0))
    risky = attrs.evolve(outbox.cdc.settings, properties=("connect.keep.alive=true",))
    outbox.cdc = outbox.connector(settings=risky)

    outbox.cdc.apply(dry_run=True)
    outbox.cdc.apply(dry_run=True)

    logged = caplog.text
    outbox.cdc.apply()

    for text in (logged, repr(outbox.cdc.diagnose())):
        assert text.count("Debezium 3.7.1 can skip events") == 1
        assert text.count("the rest of a transaction") == (database != "postgresql")

    outbox.cdc = outbox.connector(settings=attrs.evolve(risky, read_back=False))
    for step in (outbox.cdc.apply, outbox.cdc.confirm):
        with pytest.raises(CdcError, match=r"Debezium 3\.7\.1 can skip events"):
            step()
    severities = {finding.problem: finding.severity for finding in outbox.cdc.diagnose()}
    assert severities["Debezium 3.7.1 can skip events"] == "error"
    assert any("cdc.read-back is false" in problem for problem in severities)


@on_postgresql
def test_apply_resets_an_offset_that_is_ahead_of_the_log(outbox):
    outbox.start()
    outbox.stop()
    move_offset(outbox, 2**50)
    outbox.connect("PUT", "/pause")  # a stopped connector is reset in any case
    eventually(lambda: outbox.cdc.status().state == "PAUSED")

    assert outbox.cdc.apply(dry_run=True) == "reset"


@on_postgresql
def test_a_copy_of_the_database_without_the_slot_leaves_the_offset_alone(outbox):
    outbox.start()
    outbox.stop()
    outbox.cdc._log._drop_slot()
    move_offset(outbox, 2**50)

    outbox.wait_for_rejection("ahead of the database's log")

    assert outbox.cdc._api.offset().get("lsn_commit") == 2**50


@on_postgresql
def test_apply_replaces_a_slot_that_exceeded_its_limit(outbox):
    outbox.start()
    outbox.stop()
    outbox.add("1")
    outbox.sql("ALTER SYSTEM SET max_slot_wal_keep_size = 0", "SELECT pg_reload_conf()")

    def is_lost():
        outbox.sql("SELECT pg_logical_emit_message(true, 'x', ''), pg_switch_wal()", "CHECKPOINT")
        return "exceeded" in outbox.problems()[0]

    eventually(is_lost)
    outbox.sql("ALTER SYSTEM RESET max_slot_wal_keep_size", "SELECT pg_reload_conf()")
    assert outbox.cdc.apply() == "reset"
    outbox.confirm_all()

    assert outbox.sent_ids() == ["1"]


@on_postgresql
def test_rows_that_the_publication_left_out_are_sent_after_apply(outbox):
    outbox.start()
    outbox.sql(f"ALTER PUBLICATION {outbox.cdc.name} DROP TABLE outbox_message")
    outbox.add("1")
    outbox.wait_for_rejection("does not publish")

    assert outbox.cdc.apply() == "reset"
    outbox.confirm_all()
    assert outbox.sent_ids() == ["1"]


@on_postgresql
def test_rows_that_a_tolerant_connector_dropped_are_sent_after_apply(outbox):
    outbox.start()
    changes = {"errors.tolerance": "all", "producer.override.max.request.size": "5000"}
    outbox.connect("PUT", "/config", outbox.cdc.config() | changes)
    outbox.wait_for_rejection("errors.tolerance")
    outbox.store.store([a_message("large", payload=b'{"a":"%s"}' % (b"x" * 9000))])

    assert outbox.cdc.apply() == "reset"
    outbox.confirm_all()
    assert "large" in outbox.sent_ids()


@on_postgresql
def test_an_event_without_a_topic_stops_the_task_until_apply_adds_one(outbox):
    complete = outbox.cdc
    topics = MappingConfigurationSource({f"event.topic.{PAID}": outbox.name})
    outbox.cdc = outbox.connector(topics=ConfigurableTopicResolver(topics), event_types=[PAID])
    outbox.start()
    outbox.store.store([a_message("1", event_type="shop.order.new"), a_message("2")])
    outbox.wait_for_rejection("has failed")
    assert outbox.sent_ids() == []

    outbox.cdc = complete
    assert outbox.cdc.apply() == "updated"
    outbox.confirm_all()
    assert outbox.sent_ids() == ["1", "2"]


@on_postgresql
def test_an_event_that_the_connector_sends_to_another_topic_is_logged_once(outbox, caplog):
    current = outbox.cdc
    default = MappingConfigurationSource({"event.topic.default": outbox.name})
    outbox.cdc = old = outbox.connector(
        topics=ConfigurableTopicResolver(default), event_types=[PAID]
    )
    outbox.start()
    current.confirm()
    current.confirm()
    (record,) = caplog.records
    assert f"sends {SHIPPED} to another topic" in record.getMessage()
    assert "if this release is the newest" in record.getMessage()
    (finding,) = current.status().problems
    assert finding.problem.endswith(f"{SHIPPED} ({outbox.name}, expected {outbox.name}.out)")
    assert "resend" in finding.fix

    current.apply()
    outbox.cdc = current
    outbox.wait_until_ready()
    old.confirm()  # as in the rollout that follows
    assert len(caplog.records) == 1


@on_postgresql
def test_the_connector_of_another_table_is_neither_trusted_nor_changed(outbox):
    outbox.start()
    store = attrs.evolve(outbox.in_mode("relay"), table=outbox_table(sa.MetaData(), "other"))
    store.table.create(store.engine)
    settings = attrs.evolve(outbox.cdc.settings, name=outbox.cdc.name)
    other = outbox.connector(store=store, settings=settings)

    for method in (other.confirm, other.apply, other.remove):
        with pytest.raises(CdcError, match="reads another server or table"):
            method()


@on_postgresql
def test_the_slot_of_another_table_survives_although_its_connector_is_elsewhere(outbox):
    outbox.create_topics()
    outbox.cdc._log.reset()
    outbox.sql(f"SELECT pg_create_logical_replication_slot('{outbox.cdc.name}', 'pgoutput')")
    store = attrs.evolve(outbox.in_mode("relay"), table=outbox_table(sa.MetaData(), "other"))
    store.table.create(store.engine)
    settings = attrs.evolve(outbox.cdc.settings, name=outbox.cdc.name)
    other = outbox.connector(store=store, settings=settings)

    for method in (other.remove, other.apply):
        with pytest.raises(CdcError, match="belongs to another table"):
            method()
    unused = outbox.connector(store=store, settings=attrs.evolve(settings, connect_url=None))
    assert unused.diagnose() == []
    outbox.sql(f"GRANT SELECT ON other TO {outbox.name}_cdc")
    assert other.apply(reset=True) == "created"


@on_postgresql
def test_doctor_reports_a_slot_without_a_connector(outbox):
    settings = attrs.evolve(outbox.cdc.settings, connect_url=None)
    unused = outbox.connector(store=outbox.in_mode("relay"), settings=settings)
    assert unused.diagnose() == []
    outbox.sql(f"SELECT pg_create_logical_replication_slot('{outbox.cdc.name}', 'pgoutput')")

    for connector in (unused, outbox.cdc):
        assert any("no connector" in finding.problem for finding in connector.diagnose())


@on_binlog
def test_rows_are_sent_across_a_rollover_and_a_purge_of_the_binlog(outbox, database):
    outbox.start()
    outbox.add("1")
    outbox.sql("FLUSH BINARY LOGS")
    outbox.add("2")
    outbox.confirm_all()
    outbox.stop()
    outbox.add("3")
    file = outbox.sql("FLUSH BINARY LOGS", "SHOW BINARY LOGS")[-1][0]
    purge = f"PURGE BINARY LOGS TO '{file}'", "SHOW BINARY LOGS"
    eventually(lambda: outbox.sql(*purge)[0][0] == file, seconds=120)

    outbox.connect("PUT", "/resume")
    if database == "mariadb":
        outbox.wait_for_rejection("has failed")
        assert outbox.cdc.apply() == "reset"
    outbox.confirm_all()
    assert outbox.sent_ids() == ["1", "2", "3"]


@on_binlog
def test_a_statement_based_binlog_is_reported(outbox):
    outbox.sql("SET GLOBAL binlog_format = 'MIXED'")
    try:
        assert "binlog_format must be ROW, got MIXED" in [
            finding.problem for finding in outbox.cdc.diagnose()
        ]
        with pytest.raises(CdcError, match="binlog_format"):
            outbox.cdc.apply()
    finally:
        outbox.sql("SET GLOBAL binlog_format = 'ROW'")


@on_binlog
def test_a_binlog_that_a_crash_can_truncate_is_reported(outbox):
    ((before,),) = outbox.sql("SELECT @@sync_binlog")
    for value in (0, 1, before):
        outbox.sql(f"SET GLOBAL sync_binlog = {value}")

        assert any("sync_binlog" in finding.problem for finding in outbox.cdc.diagnose()) == (
            value != 1
        )


@on_binlog
def test_a_reset_replaces_a_lost_schema_history(outbox):
    outbox.start()
    outbox.stop()
    admin = AdminClient({"bootstrap.servers": a_config().bootstrap_servers})
    for deletion in admin.delete_topics([f"cdc-history.{outbox.cdc.name}"]).values():
        deletion.result()
    eventually(lambda: any("cdc-history" in problem for problem in outbox.problems()))
    outbox.add("1")

    outbox.create_topics()
    outbox.cdc.apply(reset=True)
    outbox.confirm_all()
    assert outbox.sent_ids() == ["1"]


@on_binlog
def test_a_snapshot_without_the_select_grant_fails_instead_of_skipping_the_table(outbox):
    revoke = f"REVOKE SELECT ON outbox_message FROM {outbox.name}_cdc"
    grant = f"GRANT SELECT ON outbox_message TO {outbox.name}_cdc"
    outbox.create_topics()
    outbox.sql(revoke)
    with pytest.raises(CdcError, match="that user's grants"):
        outbox.cdc.apply()
    outbox.sql(grant)
    outbox.start()

    outbox.stop()
    outbox.add("1")
    outbox.sql(revoke)
    outbox.cdc.apply(reset=True)  # Connect does not validate it again
    outbox.wait_for_rejection("SELECT command denied")

    outbox.sql(grant)
    outbox.cdc.apply()
    outbox.confirm_all()
    assert outbox.sent_ids() == ["1"]


@on_binlog
def test_a_reconnect_in_the_middle_of_a_transaction_loses_and_reorders_nothing(outbox):
    def kill_blocked_reader():
        blocked = outbox.sql(
            f"SELECT id FROM information_schema.processlist WHERE user = '{outbox.name}_cdc' "
            "AND state IN ('Writing to net', 'Sending to client')"
        )
        for (reader,) in blocked:
            outbox.sql(f"KILL {reader}")
        return blocked

    outbox.reconnect_quickly()
    outbox.start()
    outbox.connect("PUT", "/pause")
    eventually(lambda: outbox.cdc.status().state == "PAUSED")
    ids = [str(number) for number in range(30_000)]  # more than Debezium and the socket buffer
    payload = json.dumps({"text": "x" * 1000}).encode()
    outbox.store.store([a_message(message_id, payload=payload) for message_id in ids])
    eventually(kill_blocked_reader)
    outbox.add("last")

    outbox.connect("PUT", "/resume")
    outbox.confirm_all(_LARGE_BACKLOG_SECONDS)
    assert list(dict.fromkeys(outbox.sent_ids())) == [*ids, "last"]


@on_binlog
def test_the_relay_role_warns_about_the_keep_alive_of_an_earlier_release(outbox, caplog):
    outbox.start()
    earlier = {k: v for k, v in outbox.cdc.config().items() if k != "connect.keep.alive"}
    outbox.connect("PUT", "/config", earlier)
    outbox.cdc = outbox.connector()
    outbox.add("1")

    outbox.confirm_all()

    assert caplog.text.count("can skip the rest of a transaction") == 1


@pytest.mark.parametrize("database", ["mariadb"])
def test_a_stalled_task_is_restarted_after_a_failover(database, connect_url, tmp_path):
    with (
        database_server(database, tmp_path / "server") as (server, url),
        an_outbox(url, connect_url) as outbox,
    ):
        outbox.reconnect_quickly()
        outbox.start()
        outbox.add("1")
        outbox.confirm_all()
        eventually(lambda: outbox.cdc._api.offset().get("server_id"))
        server.kill()
        server.start()
        outbox.store.engine.dispose()
        outbox.sql("SET GLOBAL server_id = 2")  # as if a replica had taken over its address
        outbox.add("2")

        outbox.confirm_all()

        assert list(dict.fromkeys(outbox.sent_ids())) == ["1", "2"]


@on_binlog
def test_a_missing_privilege_for_the_binlog_position_is_named(outbox):
    outbox.sql(f"REVOKE REPLICATION CLIENT ON *.* FROM {outbox.name}")
    outbox.store.engine.dispose()

    (finding,) = outbox.cdc.diagnose()
    outbox.sql(finding.fix)
    outbox.store.engine.dispose()
    assert outbox.cdc.status().state == "MISSING"


@on_postgresql
def test_apply_names_the_grants_that_the_connector_lacks(outbox):
    user = f"{outbox.name}_cdc"
    outbox.create_topics()
    outbox.sql(
        f"ALTER ROLE {user} NOREPLICATION",
        "REVOKE USAGE ON SCHEMA public FROM PUBLIC",
        f"REVOKE SELECT ON outbox_message FROM {user}",
    )

    with pytest.raises(CdcError, match=f"user {user} lacks privileges") as raised:
        outbox.cdc.apply()

    assert any("lacks privileges" in finding.problem for finding in outbox.cdc.diagnose())
    outbox.sql(*str(raised.value).partition(", or run ")[2].split("; "))
    outbox.start()


@on_postgresql
def test_an_administrator_can_run_the_statements_that_the_application_may_not(outbox):
    outbox.sql(
        f"ALTER ROLE {outbox.name} NOREPLICATION",
        f"ALTER DATABASE {outbox.name} OWNER TO postgres",
        "ALTER TABLE outbox_message OWNER TO postgres",
        f"GRANT SELECT, INSERT, UPDATE, DELETE ON outbox_message TO {outbox.name}",
    )

    def with_help(method):
        while True:
            try:
                return method()
            except CdcError as error:
                _, is_denied, statement = str(error).partition("repeat the command: ")
                if not is_denied:
                    raise
                outbox.sql(statement)

    outbox.create_topics()
    assert with_help(outbox.cdc.apply) == "created"
    outbox.add("1")
    outbox.confirm_all()
    with pytest.raises(CdcError, match=r"is stopped and sends nothing.*pg_drop_replication_slot"):
        outbox.cdc.apply(reset=True)
    with_help(outbox.connector(store=outbox.in_mode("relay")).remove)

    assert not outbox.cdc._log.has_objects()


@on_postgresql
def test_apply_rejects_an_unsent_event_that_would_stop_the_connector(outbox):
    outbox.create_topics()
    outbox.in_mode("relay").store([a_message("huge", payload=b'"%s"' % (b"x" * 1_100_000))])

    with pytest.raises(CdcError, match="would stop the connector: huge"):
        outbox.cdc.apply()


@on_postgresql
def test_heartbeats_do_not_carry_the_offset_past_an_event_that_kafka_rejects(outbox):
    Topics(a_config().bootstrap_servers).create(
        outbox.name, partitions=PARTITIONS, max_message_bytes="2000"
    )
    outbox.start()
    outbox.store.store([a_message("large", payload=b'"%s"' % (b"x" * 9000))])
    outbox.wait_for_rejection("has failed")

    assert outbox.cdc.apply() == "restarted"
    outbox.wait_for_rejection("has failed")
    assert outbox.store.cdc.lag().unconfirmed == 1
