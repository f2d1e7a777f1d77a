"""``doctor``, ``status`` and the log compare the code with the stored work."""

import datetime as dt
import re

import pytest

from pragmatic_ddd.ports.deliveries import Registration
from pragmatic_ddd_app.doctor import mismatch_log
from pragmatic_ddd_sqlalchemy.deliveries.selection import SubscriberSql
from pragmatic_ddd_sqlalchemy.deliveries.store import SqlAlchemyDeliveryStore
from pragmatic_ddd_sqlalchemy.operations import subscriber_operations
from pragmatic_ddd_sqlalchemy.operations.doctor import delivery_samples
from pragmatic_ddd_sqlalchemy.operations.doctor.checks import CHECKS
from tests.support.console_visitor import text_of, visitor_of
from tests.support.durable.fixtures import transactions
from tests.support.durable.service import (
    GROUP,
    HOUR,
    MILLISECOND,
    TABLES,
    Echo,
    Step,
    an_app,
    change,
    on_every_database,
)
from tests.support.durable.store_steps import events
from tests.support.durable.workflow import Begun, a_saga_app, idle, send
from tests.support.waiting import eventually

__all__ = ["transactions"]

pytestmark = pytest.mark.filterwarnings("ignore:'click[.]:DeprecationWarning")

BROKER = {"broker": "redis://127.0.0.1:63799", "topic": "shop", "group": "shop"}  # never contacted
SUBSCRIPTION = TABLES.subscriptions.c
DELIVERY = TABLES.deliveries.c
OUTBOX_GROUP = "outbox_message"  # stored data may have the name of the outbox as its group
TICK = Echo(aggregate_id="tick", label="")


@pytest.fixture
def release(new_engine):
    """Create an application whose subscriber ``ship`` handles ``Step``."""
    apps = []

    def create(elsewhere="", **arguments):
        settings = {"durable.served-elsewhere": elsewhere}
        app = an_app(new_engine(), settings, **arguments)
        app.subscriber("ship", event_type=Step)(lambda _: None)
        apps.append(app)
        return app

    yield create
    for app in apps:
        app.store.close()


@pytest.fixture
def store(transactions, release):
    """Register a subscription and store events, as a process of another release would."""
    serializer = release().outbox.encoding.serializer

    def register_and_store(labels="", *, name="ship", kind=Step, group=GROUP, **options):
        deliveries = SqlAlchemyDeliveryStore(transactions, TABLES, group, HOUR)
        deliveries.register([Registration(subscriber=name, event_type=kind.event_type, **options)])
        payload = serializer.serialize(kind(aggregate_id="a", label=""))
        if labels:
            deliveries.store(events(labels, event_type=kind.event_type, payload=payload))

    return register_and_store


@pytest.fixture
def run(cli, monkeypatch):
    def run_with_app(app, command):
        monkeypatch.setitem(globals(), "APP", app)
        return cli(f"{command} --app {__name__}:APP")

    return run_with_app


def findings(app, check="deliveries", roles=None):
    # Skipping the other two would omit some of this check's findings.
    skip = set(CHECKS) - {check, "dead-letters", "consumer-lag"}
    return list(app.run_checks(skip=skip, roles=roles)[CHECKS.index(check)].findings)


def stop_serving(database, *where, ago=dt.timedelta(seconds=40)):
    change(database, TABLES.subscriptions, *where, served_at=dt.datetime.now(dt.UTC) - ago)


def keep_serving(database):
    stop_serving(database, ago=-HOUR)


def test_an_undeclared_subscriber_is_stranded_once_no_worker_serves_it(
    release, store, database, run
):
    store("a1 a2", name="mail", kind=Echo)
    store(name="idle", kind=Echo)
    keep_serving(database)
    app = release()

    _, mail = findings(app)

    assert mail.severity == "warning"
    assert "2 unfinished events" in mail.problem
    assert "subscribers rename mail NEW" in mail.fix
    stop_serving(database, SUBSCRIPTION.subscriber == "idle")
    assert run(app, "status --check").code == 0
    stop_serving(database)
    assert run(app, "status --check").code == 1
    result = run(app, "status --json")
    assert [item["stranded"] for item in result.json["mismatches"]] == [False, True]
    assert findings(release("mail, idle")) == []
    stop_serving(database, ago=HOUR)
    declared_elsewhere, undeclared = sorted(
        finding.problem for finding in findings(release("mail"))
    )
    assert declared_elsewhere.startswith("no process serves subscriber mail")
    assert undeclared.startswith("subscriber idle")


@on_every_database
def test_a_withdrawn_event_is_named_and_the_advice_unblocks_it(
    release, store, database, run, monkeypatch
):
    monkeypatch.setattr(subscriber_operations, "_INTAKE_SECONDS", 0)
    store("c1")
    store("a1 b1 c2", kind=Echo)
    store("b2 b3")
    keep_serving(database)
    app = release()

    (finding,) = findings(app)

    assert "no handler for durable.echo" in finding.problem
    assert "3 unfinished events" in finding.problem
    assert app.subscribers.status()[0].activity == "active"
    stop_serving(database, SUBSCRIPTION.event_type == Echo.event_type)
    assert findings(app) == [finding]
    (status,) = app.subscribers.status(limit=1)
    assert (status.withdrawn, status.blocked_aggregates) == ({"durable.echo": 2}, 2)
    assert [(head.message_id, head.waiting) for head in status.blocked] == [("b1", 2)]
    assert run(app, re.search("`pragmatic-ddd (.*?)`", finding.fix)[1] + " --yes").code == 0
    assert findings(app) == []


def test_a_withdrawn_event_is_shown_without_the_code(release, store, database, cli):
    store("a1", kind=Echo)
    store("a2")
    keep_serving(database)
    stop_serving(database, SUBSCRIPTION.event_type == Echo.event_type)
    app = release()
    visitor = visitor_of(app)

    result = cli("status --check --database", str(database.url))

    assert result.code == 1
    assert "blocked by durable.echo" in result.out
    assert "for durable.echo, so each" in cli("doctor --database", str(database.url)).out
    assert "no running process handles durable.echo" in text_of(visitor.get("/blocked"))
    assert "blocks 1 aggregate" in text_of(visitor.click(visitor.get("/"), "ship"))
    stop_serving(database)
    assert app.subscribers.status()[0].activity == "no_worker"


def test_a_stored_group_with_the_name_of_the_outbox_is_left_behind(release, store, database, run):
    store("a1", name="mail", group=OUTBOX_GROUP)
    store(group="shop")
    keep_serving(database)
    app = release(**BROKER)

    of_the_group, finding = findings(app)

    assert "whose work would be left behind" in of_the_group.problem
    assert "1 unfinished event" in finding.problem
    assert f"subscribers move --from-group {OUTBOX_GROUP}" in finding.fix
    assert run(app, "status --check").code == 1
    assert findings(release(OUTBOX_GROUP, **BROKER)) == []


def test_a_group_that_runs_concurrently_is_another_service(release, store, database):
    store("a1", group="billing")
    store(name="bill", group="billing")
    app = release(**BROKER)  # without a broker, a service must list the others
    assert len(findings(app)) == 1

    store()
    keep_serving(database)
    assert findings(app) == []

    for stopped in (GROUP, "billing"):
        keep_serving(database)
        stop_serving(database, SUBSCRIPTION.consumer_group == stopped)
        assert len(findings(app)) == 1


@on_every_database
def test_the_running_instances_of_an_undeclared_saga_are_counted(release, new_engine, database):
    with a_saga_app(new_engine()) as previous:
        for key, label in {"a": "later", "b": "", "c": "end"}.items():
            send(previous, Begun, label, key)
        idle(previous)
    change(database, TABLES.sagas, TABLES.sagas.c.saga_key == "b", saga_type="z")

    _, trip, other = findings(release())

    assert trip.problem == "saga durable.trip is not declared (1 running instance)"
    assert findings(previous) == [other]
    keep_serving(database)
    assert not any(mismatch.is_stranded for mismatch in release().compare_stored_work())
    stop_serving(database)
    stranded = [found.problem for found in release().compare_stored_work() if found.is_stranded]
    assert stranded == [trip.problem]  # z has no subscription, as after its removal
    worker = release("durable.trip, z")
    assert findings(worker) == findings(worker, "decoding") == []
    change(database, TABLES.sagas, outbox="another")
    assert findings(previous) == []


def test_a_running_process_notices_a_withdrawn_release(release, store, caplog, monkeypatch):
    monkeypatch.setattr(mismatch_log, "_INTERVAL", 20 * MILLISECOND)
    stable = release()
    stable.recurring("report", "0 0 1 7 *", event=TICK)
    canary = release()
    canary.recurring("report", "0 0 1 7 *", timezone="Asia/Tokyo", event=TICK)

    with stable:
        with canary:
            pass
        eventually(lambda: "in Asia/Tokyo, but this code declares" in caplog.text)
        store(delay=HOUR, is_ordered=False, depends_on=["mail"])
        eventually(lambda: "ordered=False, but this code declares ordered=True" in caplog.text)

    assert caplog.text.count("follows the stored schedule") == 1
    assert (len(findings(stable)), len(findings(stable, "timers"))) == (3, 1)
    caplog.clear()
    with stable:
        assert "this code declares" not in caplog.text
    assert findings(stable) == findings(stable, "timers") == []


def test_a_subscriber_is_logged_each_time_that_its_release_stops(release, store, database, caplog):
    app = release()
    compare = mismatch_log.MismatchLog(app._wiring, app._subscriptions, ["consume"]).task.work
    store(name="mail")

    for times in (0, 1):
        keep_serving(database)
        compare()
        assert caplog.text.count("is not declared") == times
        stop_serving(database)
        compare()
        compare()
        assert caplog.text.count("is not declared") == times + 1


def test_only_a_relay_of_the_outbox_must_declare_a_schedule(release, database):
    previous = release()
    previous.recurring("report", "0 0 1 7 *", event=TICK)
    with previous:
        pass
    app = release()

    (finding,) = findings(app, "timers")

    assert "timers cancel" in finding.fix
    assert findings(app, "timers", roles="consume") == findings(release("report"), "timers") == []
    change(database, TABLES.timers, outbox="another")
    assert findings(app, "timers") == []


def test_only_undecodable_deliveries_that_would_be_claimed_are_errors(release, store, database):
    store("a1 b1 c1 d1 e1 f1")
    store("g1", group="former")
    stop_serving(database)
    change(database, TABLES.deliveries, DELIVERY.message_id != "a1", payload="{}")
    change(database, TABLES.deliveries, DELIVERY.message_id == "b1", status="FAILED")
    change(database, TABLES.deliveries, DELIVERY.message_id == "c1", status="SKIPPED", seq=None)
    change(database, TABLES.deliveries, DELIVERY.message_id == "d1", event_version=2)

    found = findings(release(), "decoding")

    assert [(finding.severity, finding.problem.partition(" for ")[0]) for finding in found] == [
        ("warning", "cannot decode 1 pending event of durable.step version 1"),
        ("warning", "cannot decode 1 dead letter of durable.step version 1"),
        ("error", "cannot decode 2 pending events of durable.step version 1"),
        ("error", "cannot decode 1 pending event of durable.step version 2"),
    ]


@on_every_database
def test_a_large_backlog_is_sampled_without_missing_a_rare_version(
    release, store, database, monkeypatch
):
    monkeypatch.setattr(delivery_samples, "SAMPLE_SIZE", 10)
    store(name="mail")
    store(" ".join(f"a{number}" for number in range(1, 102)))
    change(database, TABLES.deliveries, payload="{}")
    change(database, TABLES.deliveries, DELIVERY.message_id == "a50", event_version=2)

    common, rare = findings(release("mail"), "decoding")

    sampled = re.search(r"of (\d+) sampled from the 100 pending events", common.problem)
    assert 5 < int(sampled[1]) < 20
    assert "such as a50" in rare.problem


def test_a_sample_has_both_ends_and_omits_what_finishes_meanwhile(store, database, monkeypatch):
    monkeypatch.setattr(delivery_samples, "SAMPLE_SIZE", 0)
    store("a1 a2 a3")
    subscriber = SubscriberSql(TABLES, GROUP, "ship")
    with database.connect() as connection:
        (sample,) = delivery_samples.sample_deliveries(subscriber, [Step.event_type], connection)
    change(database, TABLES.deliveries, DELIVERY.message_id == "a1", status="DONE", seq=None)

    with database.connect() as connection:
        messages = delivery_samples.unfinished_messages(TABLES.deliveries, sample.ids, connection)

    assert len(sample.ids) == 2
    assert [message["message_id"] for message in messages] == ["a3"]


def test_a_schedule_with_another_event_does_not_count_as_served(release):
    canary = release()
    canary.recurring("report", "0 0 1 7 *", event=TICK)
    canary.recurring("added", "0 0 1 7 *", event=TICK)
    with canary:
        pass
    stable = release()
    stable.recurring("report", "0 0 1 7 *", event=Step(aggregate_id="tick", label=""))

    added, report = stable.compare_stored_work()

    assert (added.is_served, report.is_served) == (True, False)
