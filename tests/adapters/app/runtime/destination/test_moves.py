"""Stray processes, confirmed moves, and the changes that need no setting."""

import datetime as dt
import logging

import pytest
import sqlalchemy as sa

from pragmatic_ddd.application.outbox import OutboxRelay
from pragmatic_ddd.application.outbox.destination import rule
from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd_app.doctor import destination_checks
from pragmatic_ddd_local import InMemoryEventManager
from pragmatic_ddd_orjson import EventTypeRegistry, OrjsonEventSerializer
from pragmatic_ddd_pytest import OutboxTester
from pragmatic_ddd_sqlalchemy.operations.doctor.checks import CHECKS
from pragmatic_ddd_sqlalchemy.store.receipts import read_sends
from pragmatic_ddd_sqlalchemy.tables import outbox_message
from tests.adapters.app.runtime.destination.deployment import gate_of, is_refused
from tests.support.databases import user_with
from tests.support.durable.service import Step, on_postgresql, rows
from tests.support.waiting import eventually
from tests.support.warning_codes import warning_codes

with_redis = pytest.mark.service("redis")


def hand_wired_relay(deployment, manager_class=InMemoryEventManager):
    events = manager_class(OrjsonEventSerializer(EventTypeRegistry(Step)))
    events.register_subscriber("note", Step, lambda _: None)
    deployment.running.enter_context(events)
    return OutboxRelay(store=deployment.hand_wired("in-process").store, publisher=events)


def test_the_earlier_destination_displaces_a_stray_until_it_stops(deployment, caplog):
    deployment.serve("group:shop").shutdown()
    stray = deployment.serve("group:billing")

    production = deployment.start("group:shop")

    eventually(lambda: is_refused(stray))
    assert (stray.health().is_live, stray.health().is_ready) == (True, False)
    assert "sends to group:shop" in stray.health().components["relay"].detail
    deployment.send_eagerly(stray, "group:billing")
    assert deployment.arrival(deployment.add_waiting_row()) == "group:shop"
    assert "takes them back for group:shop" in caplog.text
    production.shutdown()
    assert deployment.arrival(deployment.add_waiting_row()) == "group:billing"
    assert caplog.text.count("this process relays nothing") == 1


def test_a_takeover_becomes_final_while_the_newcomer_runs(deployment, monkeypatch):
    deployment.serve("group:shop").shutdown()
    deployment.serve("in-process")

    monkeypatch.setattr(rule, "PROVISIONAL_SECONDS", 0)

    eventually(lambda: list(deployment.record()["admitted_at"]) == ["in-process"])
    assert deployment.try_start("group:shop") is None


def test_after_a_confirmed_move_the_old_process_sends_nothing(deployment, caplog):
    old = deployment.serve("group:shop")

    for _ in range(2):
        deployment.start("group:billing", {"outbox.previous-destination": "group:shop"})

    assert warning_codes(caplog).count("destination-moved") == 1
    eventually(lambda: is_refused(old))
    assert deployment.arrival(deployment.commit(old)) == "group:billing"
    assert deployment.try_start("group:shop") is None


def test_a_move_can_be_withdrawn_twice(deployment):
    old = deployment.serve("group:shop")

    for _ in range(2):
        deployment.withdraw_move(old, "group:shop", "in-process")
        label = deployment.commit(old)
        deployment.age_move()

        assert deployment.arrival(label) == "group:shop"


def test_a_hand_wired_relay_claims_nothing(deployment):
    deployment.serve("group:shop").shutdown()
    label = deployment.add_waiting_row()
    relay = hand_wired_relay(deployment)

    with pytest.raises(ConfigurationError, match=r"sends to group:shop.* to in-process") as refusal:
        relay.run_once()
    assert "for one deploy" in str(refusal.value)
    assert "=" not in str(refusal.value)  # it has neither roles= nor store=
    with relay:
        eventually(lambda: "rows are waiting" in relay.check_health().detail)

    assert (deployment.row(label).status, deployment.row(label).attempts) == ("PENDING", 0)


def test_a_refused_relay_does_not_report_that_it_drops_events(deployment, caplog):
    deployment.serve("group:shop").shutdown()
    deployment.add_waiting_row()
    events = InMemoryEventManager(OrjsonEventSerializer(EventTypeRegistry(Step)))

    with (
        events,
        OutboxRelay(store=deployment.hand_wired("in-process").store, publisher=events) as relay,
    ):
        eventually(lambda: "rows are waiting" in relay.check_health().detail)

    assert "no-subscribers" not in warning_codes(caplog)


def test_a_hand_wired_relay_holds_a_lease_until_its_shutdown(deployment):
    with hand_wired_relay(deployment) as relay:
        eventually(lambda: relay.check_health().is_ready)
        assert deployment.try_start("group:shop") is None

    eventually(lambda: not deployment.record()["leases"])


def test_a_custom_event_manager_is_not_compared(deployment):
    class Forwarder(InMemoryEventManager):
        pass

    deployment.serve("group:shop").shutdown()
    deployment.add_waiting_row()

    assert hand_wired_relay(deployment, Forwarder).run_once().sent == 1


@pytest.mark.parametrize(
    "statement",
    [
        "DELETE FROM durable_timer",
        "UPDATE durable_timer SET payload = '{}'",
        "DELETE FROM outbox_message",
    ],
    ids=["upgrade", "damaged record", "purged receipts"],
)
def test_either_the_record_or_the_receipts_protect_waiting_rows(deployment, statement):
    deployment.serve("group:shop").shutdown()
    deployment.execute(statement)
    label = deployment.add_waiting_row()

    assert deployment.try_start("in-process") is None
    deployment.start("group:shop")
    assert deployment.arrival(label) == "group:shop"


@with_redis
def test_a_stopped_service_switches_quietly(deployment, caplog):
    for program in ("group:shop", "redis:shop", "redis:billing", "redis:shop"):
        deployment.serve(program).shutdown()
    switched = deployment.serve("redis:other", roles="write")
    results = switched.run_checks(skip=set(CHECKS) - {"destination"})

    assert [finding for result in results for finding in result.findings] == []
    assert [record.message for record in caplog.records if record.levelno >= logging.WARNING] == []


@with_redis
def test_without_the_table_a_stopped_program_switches_quietly(deployment, caplog):
    deployment.execute("DROP TABLE durable_timer")

    for program in ("in-process", "redis:shop", "redis:billing", "redis:shop", "redis:other"):
        deployment.serve(program, by_hand=True).shutdown()

    assert [record.message for record in caplog.records if record.levelno >= logging.WARNING] == []


@with_redis
def test_a_topic_that_was_never_used_can_be_corrected(deployment):
    deployment.start("redis:typo").shutdown()
    label = deployment.add_waiting_row()

    deployment.start("redis:shop")

    assert deployment.arrival(label) == "redis:shop"


@with_redis
def test_without_the_table_a_newcomer_gives_way_to_later_receipts(deployment):
    deployment.execute("DROP TABLE durable_timer")
    web = deployment.serve("redis:shop", by_hand=True, has_relay=False)
    stray = deployment.start("redis:typo", by_hand=True)

    deployment.send_eagerly(web, "redis:shop")

    eventually(lambda: is_refused(stray))
    assert not is_refused(web)


@pytest.mark.parametrize(
    ("broker", "settings"),
    [
        pytest.param("kafka", {}, marks=pytest.mark.service("kafka")),
        pytest.param(
            "rabbitmq", {"rabbitmq.unroutable": "discard"}, marks=pytest.mark.service("rabbitmq")
        ),
        pytest.param("redis", {"redis.partitions": 2}, marks=with_redis),
        pytest.param("rocketmq", {}, marks=pytest.mark.service("rocketmq")),
    ],
)
def test_receipts_name_the_destination_like_the_record(deployment, database, broker, settings):
    app = deployment.start(f"{broker}:shop", settings)
    label = deployment.commit(app)
    eventually(lambda: deployment.row(label).status == "SENT")

    with database.connect() as connection:
        [send] = read_sends(connection, app.store.table, until=dt.datetime.now(dt.UTC))

    assert f"{send.kind}:{send.topic}" == deployment.record()["present"]


@with_redis
def test_a_name_distinguishes_equal_topics(deployment):
    deployment.serve("redis:shop", {"outbox.destination": "production"}, roles="write")

    assert deployment.try_start("redis:shop") is None


@with_redis
def test_a_sender_with_a_topic_for_an_event_is_not_compared(deployment):
    deployment.serve("redis:shop", roles="write")

    deployment.start("redis:billing", {"event.topic.durable.step": f"shop{deployment.suffix}"})

    assert deployment.arrival(deployment.add_waiting_row()) == "redis:shop"


@pytest.mark.parametrize("is_started", [True, False])
@pytest.mark.parametrize(("program", "count"), [("redis:billing", 1), ("redis:shop", 0)])
def test_a_writer_of_another_service_is_warned_once(deployment, caplog, program, count, is_started):
    deployment.serve("group:shop")
    writer = (deployment.start if is_started else deployment.app)(program, roles=[])

    labels = [deployment.commit(writer), deployment.commit(writer)]

    assert [deployment.arrival(label) for label in labels] == ["group:shop", "group:shop"]
    assert warning_codes(caplog) == ["other-destination"] * count


def test_the_tester_is_neither_refused_nor_warned(deployment, caplog):
    deployment.serve("group:shop")
    app = deployment.app("redis:billing")

    with OutboxTester(app), app:
        deployment.commit(app)

    assert warning_codes(caplog) == []
    assert deployment.record()["present"] == "group:shop"


@on_postgresql
@pytest.mark.parametrize("readable", ["outbox_message", "durable_timer"])
def test_a_sender_that_may_not_write_the_record_sends(deployment, database, readable):
    label = deployment.add_waiting_row()

    with user_with(database, "ALL ON outbox_message") as url:
        deployment.execute(f"GRANT SELECT ON {readable} TO {sa.make_url(url).username}")
        with deployment.hand_wired("in-process", url=url) as app:
            assert deployment.arrival(label) == "in-process"
        app.engine.dispose()

    assert rows(database, "SELECT name FROM durable_timer") == []


@on_postgresql
def test_an_outbox_in_another_schema_does_not_share_the_record(deployment, database):
    deployment.serve("group:shop")
    shared = sa.inspect(database).default_schema_name
    own = f"{shared}_billing"
    deployment.execute(f"CREATE SCHEMA {own}")
    deployment.running.callback(deployment.execute, f"DROP SCHEMA {own} CASCADE")
    url = database.url.update_query_dict({"options": f"-csearch_path={own},{shared}"})
    outbox_message.create(deployment.new_engine(url))

    assert deployment.try_start("in-process", url=url) is not None


def test_a_hand_wired_program_does_not_need_the_table(deployment):
    deployment.serve("in-process").shutdown()
    deployment.execute("DROP TABLE durable_timer")
    deployment.execute("CREATE TABLE durable_timer (unrelated INTEGER)")

    program = deployment.start("in-process")

    assert deployment.arrival(deployment.commit(program)) == "in-process"


def test_a_sender_keeps_checking_after_the_table_was_missing(deployment):
    app = deployment.serve("in-process")
    deployment.execute("ALTER TABLE durable_timer RENAME TO migrating")
    gate_of(app)._renew()
    deployment.execute("ALTER TABLE migrating RENAME TO durable_timer")

    deployment.start("group:shop", {"outbox.previous-destination": "in-process"})

    eventually(lambda: is_refused(app))


def test_doctor_compares_the_destination(deployment):
    def status(program, settings=()):
        results = deployment.app(program, settings).run_checks(skip=set(CHECKS) - {"destination"})
        return next(result.status for result in results if result.check == "destination")

    production = deployment.serve("group:shop")

    assert status("group:shop") == "ok"
    assert status("redis:billing") == "error"
    assert status("redis:billing", {"outbox.previous-destination": "group:shop"}) == "ok"
    assert status("redis:shop") == "warning"  # a first broker, before the old release is stopped
    production.shutdown()
    assert status("redis:billing") == "warning"
    assert deployment.record()["present"] == "group:shop"


def test_a_later_group_does_not_lock_out_a_registered_one(deployment, caplog):
    deployment.serve("group:shop").shutdown()
    deployment.serve("group:billing").shutdown()

    deployment.serve("group:shop", {"durable.served-elsewhere": "another"})

    assert "group-conflict" in warning_codes(caplog)


@with_redis
def test_a_sender_that_is_not_compared_is_reported_by_its_receipts(deployment, caplog, monkeypatch):
    production = deployment.serve("redis:shop")
    watch = production._lifecycle.runtime._receipts.task
    settings = {"event.topic.durable.step": f"billing{deployment.suffix}"}
    other = deployment.start("redis:billing", settings, roles="write")
    deployment.send_eagerly(other, "redis:billing")
    watch.work()
    deployment.send_eagerly(other, "redis:billing")
    watch.work()
    assert warning_codes(caplog) == []  # it could still be a rolling deploy

    monkeypatch.setattr(destination_checks, "_DEPLOY_TIME", dt.timedelta(seconds=-1))
    deployment.send_eagerly(other, "redis:billing")
    watch.work()
    watch.work()

    assert warning_codes(caplog) == ["shared-outbox"]
    results = production.run_checks(skip=set(CHECKS) - {"destination"})
    [finding] = [finding for result in results for finding in result.findings]
    assert f"to topic billing{deployment.suffix}" in finding.problem
