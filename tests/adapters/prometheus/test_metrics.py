"""What ``PrometheusMetrics`` records, in one process and in several."""

import contextlib
import datetime as dt
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from logging import WARNING

import pytest
from prometheus_client import CollectorRegistry
from prometheus_client.parser import text_string_to_metric_families

from pragmatic_ddd import DomainEvent
from pragmatic_ddd.application.metrics import NoMetrics, report_discarded, report_skipped
from pragmatic_ddd.application.outbox import OutboxRelay, OutboxRelayConfig
from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd.ports import Backlog, Delivered, FailedTry, PublishPath
from pragmatic_ddd.ports.deliveries import SubscriberBacklog
from pragmatic_ddd.ports.timers import IgnoreReason, SagaBacklog, TimerBacklog, TimerKind
from pragmatic_ddd_local import InMemoryEventManager, InMemoryOutboxStore
from pragmatic_ddd_prometheus import PrometheusMetrics
from pragmatic_ddd_sqlalchemy import outbox_message
from tests.adapters.app.shop import Order, Paid, an_app, database
from tests.support.costs.publisher import NoPublisher
from tests.support.databases import EVERY_DATABASE, OutboxDatabase
from tests.support.outbox_builders import a_claim
from tests.support.script import needs_fork, run_program
from tests.support.waiting import eventually

_PROGRAMS = "tests.adapters.prometheus.programs.metrics"

_SOON = dt.timedelta(milliseconds=10)
_MINUTE = dt.timedelta(minutes=1)


@pytest.fixture
def metrics():
    return PrometheusMetrics(CollectorRegistry())


def samples(text, name, **labels):
    return [
        sample.value
        for family in text_string_to_metric_families(text)
        for sample in family.samples
        if sample.name == f"pragmatic_ddd_{name}" and labels.items() <= sample.labels.items()
    ]


def total(metrics, name, **labels):
    return sum(samples(metrics.exposition()[0].decode(), name, **labels))


def test_timers_and_sagas_are_recorded_and_a_relay_keeps_the_saga_gauges(metrics):
    saga = SagaBacklog(name="checkout", running=3, waiting=2, oldest_running_age=2 * _MINUTE)
    metrics.timer_backlogs("outbox_message", TimerBacklog(), [saga])
    metrics.timer_backlogs(
        "outbox_message", TimerBacklog(overdue=4, oldest_overdue_age=_MINUTE), []
    )
    metrics.timer_fired(TimerKind.TIMEOUT, "overdue", _MINUTE / 2)
    metrics.saga_event_ignored("checkout", "paid", IgnoreReason.COMPLETED)
    metrics.message_unrecognized("shop")

    assert total(metrics, "timers_overdue", outbox="default") == 4
    assert total(metrics, "timer_oldest_overdue_age_seconds") == 60
    assert total(metrics, "timers_fired_total", kind="timeout", event_type="overdue") == 1
    assert total(metrics, "timer_lateness_seconds_sum", kind="timeout") == 30
    assert total(metrics, "saga_instances", state="running") == 3
    assert total(metrics, "saga_instances", state="waiting") == 2
    assert total(metrics, "saga_oldest_running_age_seconds", saga="checkout") == 120
    assert total(metrics, "saga_events_ignored_total", saga="checkout", reason="completed") == 1
    assert total(metrics, "messages_unrecognized_total", group="shop") == 1


def test_skipped_and_discarded_events_are_counted(metrics):
    report_skipped(metrics, 3)
    report_discarded(metrics, "shop.paid")

    assert total(metrics, "outbox_cdc_skipped_total") == 3
    assert total(metrics, "events_discarded_total", event_type="shop.paid") == 1


@pytest.mark.parametrize("driver", EVERY_DATABASE)
def test_a_relay_reports_retries_and_latency_by_the_database_clock(driver, tmp_path, metrics):
    with database(driver, tmp_path) as engine:
        app = an_app(engine, roles=[])
        with app.session() as session, session.begin():
            session.add_all([Order(id=1).pay(1), Order(id=2).pay(2)])
        outbox = OutboxDatabase(engine, outbox_message)
        store = outbox.store()
        (first,) = store.claim_pending(batch_size=1, lease=_MINUTE)
        store.retry_later([FailedTry(claimed=first, error="timed out")])
        outbox.pass_time(2 * _MINUTE)

        OutboxRelay(store=store, publisher=NoPublisher(), metrics=metrics).run_once()
        app.store.close()

    assert total(metrics, "sends_total", path="relay", result="success") == 2
    assert total(metrics, "commit_to_broker_seconds_count", path="relay") == 2
    assert 240 <= total(metrics, "commit_to_broker_seconds_sum") < 280
    assert total(metrics, "outbox_sent_by_retries_total", retries="0") == 1
    assert total(metrics, "outbox_sent_by_retries_total", retries="1") == 1
    assert abs(time.time() - total(metrics, "relay_last_round_timestamp_seconds")) < 20


def test_the_eager_path_reports_its_latency(tmp_path, metrics):
    with database("sqlite", tmp_path) as engine:
        app = an_app(engine, metrics=metrics)
        app.subscriber("warehouse")(_accept)
        with app:
            with app.session() as session, session.begin():
                session.add(Order(id=1).pay(1))
            eventually(lambda: total(metrics, "commit_to_broker_seconds_count", path="eager"))

    assert 0 < total(metrics, "commit_to_broker_seconds_sum") < 20


def _accept(paid: Paid):
    pass


def test_a_process_without_a_relay_reports_no_gauges(metrics):
    text = metrics.exposition()[0].decode()

    assert samples(text, "outbox_backlog") == []
    assert samples(text, "relay_last_round_timestamp_seconds") == []


def test_an_outbox_dead_letter_is_not_counted_as_a_consumer_dead_letter(tmp_path, metrics):
    with database("sqlite", tmp_path) as engine:
        app = an_app(engine, roles=[])
        with app.session() as session, session.begin():
            session.add(Order(id=1).pay(1))

        def pack(paid: Paid):
            raise LookupError("no shelf")

        events = InMemoryEventManager(app.outbox.encoding.serializer, metrics=metrics)
        events.register_subscriber("warehouse", Paid, pack)
        config = OutboxRelayConfig(max_attempts=2, backoff_base=_SOON, poll_interval=_SOON)
        relay = OutboxRelay(store=app.store, publisher=events, config=config, metrics=metrics)
        with contextlib.closing(app.store), events, relay:
            eventually(lambda: total(metrics, "outbox_dead_letters_total"))

    assert total(metrics, "sends_total", result="failure") == 2
    assert total(metrics, "subscriber_calls_total", result="failure") == 2
    assert total(metrics, "consumer_dead_letters_total") == 0


def test_optional_methods_are_not_looked_up_on_a_forwarding_object(tmp_path):
    class Forwarding(NoMetrics):
        def __getattr__(self, name):
            raise AssertionError(name)

    with database("sqlite", tmp_path) as engine:
        app = an_app(engine, roles=[])
        with app.session() as session, session.begin():
            session.add(Order(id=1).pay(1))
        relay = OutboxRelay(store=app.store, publisher=NoPublisher(), metrics=Forwarding())

        assert relay.run_once().sent == 1


def test_a_store_that_reports_no_age_adds_retries_but_no_latency(metrics):
    confirmed = [Delivered(claimed=a_claim(attempts=n), receipt="r") for n in (3, 4, 9, 10, 999)]

    metrics.sends_confirmed(confirmed, PublishPath.RELAY)

    counts = [
        total(metrics, "outbox_sent_by_retries_total", retries=n) for n in ("3-4", "5-9", "10+")
    ]
    assert counts == [2, 1, 2]
    assert total(metrics, "commit_to_broker_seconds_count") == 0


def test_instances_share_counters_but_have_separate_gauges_per_outbox():
    first, second = PrometheusMetrics(outbox="first"), PrometheusMetrics(outbox="second")

    for pending, metrics in enumerate([first, second], 1):
        metrics.published("test.shared", PublishPath.EAGER)
        metrics.backlog(Backlog(pending=pending, processing=0, failed=0, oldest_unsent_age=_MINUTE))

    assert total(first, "sends_total", event_type="test.shared") == 2
    assert total(first, "outbox_backlog", outbox="first") == 1
    assert total(first, "outbox_backlog", outbox="second", state="pending") == 2
    assert total(first, "outbox_oldest_unsent_age_seconds", outbox="first") == 60
    assert first.exposition()[1].startswith("text/plain")


def test_the_number_of_event_types_is_limited(metrics, caplog):
    for number in range(600):
        metrics.dead_lettered(f'\ud800"\n{number}')

    assert len(samples(metrics.exposition()[0].decode(), "outbox_dead_letters_total")) == 501
    assert total(metrics, "outbox_dead_letters_total", event_type="(other)") == 100
    assert len(caplog.records) == 1


def test_the_gauges_of_a_removed_subscriber_disappear(metrics):
    def report(group, *names):
        state = {"pending": 7, "retrying": 2, "failed": 1, "oldest_pending_age": _MINUTE}
        backlogs = [
            SubscriberBacklog(group=group, name=name, paused=True, **state) for name in names
        ]
        PrometheusMetrics(metrics.registry).subscriber_backlogs(group, backlogs)

    report("shop", "kept", "removed")
    report("billing", "other")
    report("shop", "kept")

    text = metrics.exposition()[0].decode()
    assert "removed" not in text
    for state, count in {"pending": 5, "retrying": 2, "failed": 1}.items():
        assert samples(text, "subscriber_backlog", group="shop", state=state) == [count]
    assert samples(text, "subscriber_oldest_pending_age_seconds", subscriber="kept") == [60]
    assert samples(text, "subscriber_paused") == [1, 1]


def report_shard(registry, outbox, **failed_by_subscriber):
    state = {"group": "shop", "pending": 0, "retrying": 0, "oldest_pending_age": _MINUTE}
    backlogs = [
        SubscriberBacklog(name=name, failed=failed, paused=failed > 0, **state)
        for name, failed in failed_by_subscriber.items()
    ]
    PrometheusMetrics(registry, outbox=outbox).subscriber_backlogs("shop", backlogs)


def test_a_healthy_shard_does_not_hide_the_dead_letters_of_another(metrics):
    report_shard(metrics.registry, "eu", mail=2)
    report_shard(metrics.registry, "us", mail=0)

    value = metrics.registry.get_sample_value
    labels = {"outbox": "eu", "group": "shop", "subscriber": "mail"}
    assert value("pragmatic_ddd_subscriber_backlog", labels | {"state": "failed"}) == 2
    assert value("pragmatic_ddd_subscriber_paused", labels) == 1
    assert value("pragmatic_ddd_subscriber_paused", labels | {"outbox": "us"}) == 0

    report_shard(metrics.registry, "eu", mail=0)

    assert value("pragmatic_ddd_subscriber_paused", labels) == 0


def test_a_direct_call_replaces_the_measurement_of_another_thread(metrics):
    report_shard(metrics.registry, "eu", mail=2, removed=1)

    with ThreadPoolExecutor() as pool:
        pool.submit(report_shard, metrics.registry, "eu", mail=0).result()

    text = metrics.exposition()[0].decode()
    assert samples(text, "subscriber_backlog", state="failed") == [0]


def test_an_application_replaces_the_measurement_of_a_direct_call(tmp_path, metrics):
    report_shard(metrics.registry, "eu", mail=2)

    with database("sqlite", tmp_path) as engine:
        app = an_app(engine, metrics=PrometheusMetrics(metrics.registry, outbox="eu"))
        app.subscriber("mail")(_accept)
        with app:
            eventually(lambda: total(metrics, "subscriber_backlog", state="failed") == 0)


def test_a_stopped_application_leaves_the_gauges_of_its_group_to_the_others(tmp_path, metrics):
    def paused_gauges():
        return samples(metrics.exposition()[0].decode(), "subscriber_paused")

    with database("sqlite", tmp_path) as engine:
        app = an_app(engine, metrics=PrometheusMetrics(metrics.registry, outbox="blue"))
        app.subscriber("mail")(_accept)
        with app:
            eventually(paused_gauges)
            report_shard(metrics.registry, "green", audit=0)
            assert len(paused_gauges()) == 2

    report_shard(metrics.registry, "green", audit=1)

    assert paused_gauges() == [1]


@pytest.mark.parametrize("shares_the_object", [False, True])
def test_unnamed_applications_report_their_highest_value(shares_the_object, tmp_path, caplog):
    registry = CollectorRegistry()
    measured = []

    class Watched(PrometheusMetrics):
        def subscriber_backlogs(self, group, backlogs):
            super().subscriber_backlogs(group, backlogs)
            measured.append(total(self, "subscriber_paused"))

    def measure(app):
        """Start the application, and return the gauge after its first measurement."""
        measured.clear()
        app.start()
        eventually(lambda: measured)
        return measured[0]

    shared = Watched(registry)

    def create_app(engine):
        app = an_app(engine, metrics=shared if shares_the_object else Watched(registry))
        app.subscriber("mail")(_accept)
        stack.callback(app.shutdown)
        return app

    with contextlib.ExitStack() as stack:
        engines = {}
        for tenant in ("eu", "us"):
            (tmp_path / tenant).mkdir()
            engines[tenant] = stack.enter_context(database("sqlite", tmp_path / tenant))
        with create_app(engines["eu"]) as app:
            app.subscribers.named("mail").pause()
        paused = create_app(engines["eu"])
        healthy = create_app(engines["us"])

        assert measure(paused) == 1
        assert measure(healthy) == 1

        paused.shutdown()
        healthy.shutdown()
        assert measure(create_app(engines["us"])) == 0

    assert [record.message for record in caplog.records if record.levelno >= WARNING] == []


def test_a_healthy_unnamed_outbox_does_not_hide_a_stuck_one(tmp_path, metrics):
    may_send = threading.Event()
    measured = set()

    class Watched(PrometheusMetrics):
        def backlog(self, backlog):
            super().backlog(backlog)
            measured.add((self, "backlog"))
            if backlog.failed:
                may_send.wait(60)  # this relay finishes no more rounds

        def timer_backlogs(self, outbox, timers, sagas):
            super().timer_backlogs(outbox, timers, sagas)
            measured.add((self, "timers"))

    def start(engine):
        watched = Watched(metrics.registry)
        app = an_app(engine, metrics=watched)
        app.subscriber("mail")(_accept)
        stack.enter_context(app)
        eventually(lambda: {(watched, "backlog"), (watched, "timers")} <= measured)
        return app

    def problems():
        return total(metrics, "outbox_backlog", state="failed"), total(metrics, "timers_overdue")

    with contextlib.ExitStack() as stack:
        (tmp_path / "us").mkdir()
        stuck_engine = stack.enter_context(database("sqlite", tmp_path))
        healthy_engine = stack.enter_context(database("sqlite", tmp_path / "us"))
        add_dead_letter_and_unknown_timer(stuck_engine)
        stuck = start(stuck_engine)
        stack.callback(may_send.set)
        stuck_at = time.time()
        healthy = start(healthy_engine)

        assert problems() == (1, 1)
        assert total(metrics, "relay_last_round_timestamp_seconds") <= stuck_at

        may_send.set()
        stuck.shutdown()
        healthy.shutdown()
        start(healthy_engine)

        assert problems() == (0, 0)
        assert total(metrics, "relay_last_round_timestamp_seconds") > stuck_at


def add_dead_letter_and_unknown_timer(engine):
    class Unknown(DomainEvent, name="metrics.unknown"):
        pass

    app = an_app(engine, events=[Paid, Unknown], roles=[])
    with app.session() as session, session.begin():
        session.add(Order(id=1).pay(5))
        app.outbox.recorder(session).schedule_event(
            "order", "1", Unknown(aggregate_id="1"), name="unknown", after=dt.timedelta()
        )
    with engine.begin() as connection:
        connection.exec_driver_sql("UPDATE outbox_message SET status = 'FAILED'")
    app.store.close()


def test_a_relay_that_has_returned_from_run_leaves_the_gauges_to_the_others(tmp_path, metrics):
    class Stopping(PrometheusMetrics):
        def backlog(self, backlog):
            super().backlog(backlog)
            relay.stop()

    with database("sqlite", tmp_path) as engine:
        app = an_app(engine, metrics=metrics)
        app.subscriber("mail")(_accept)
        store = InMemoryOutboxStore()
        relay = OutboxRelay(
            store=store, publisher=NoPublisher(), metrics=Stopping(metrics.registry)
        )
        relay.run()
        stopped_at = time.time()
        with app:
            eventually(lambda: total(metrics, "relay_last_round_timestamp_seconds") > stopped_at)


def test_a_subscriber_that_one_shard_removes_keeps_the_gauges_of_the_other(metrics):
    report_shard(metrics.registry, "eu", mail=2)
    report_shard(metrics.registry, "us", mail=5)
    report_shard(metrics.registry, "us")

    text = metrics.exposition()[0].decode()
    assert samples(text, "subscriber_backlog", state="failed") == [2]


@needs_fork
@pytest.mark.extended
def test_multiprocess_mode_resets_a_removed_subscriber_of_an_exited_process(tmp_path):
    variables = {"PROMETHEUS_MULTIPROC_DIR": str(tmp_path)}

    done = run_program(f"{_PROGRAMS}:remove_a_subscriber", timeout_seconds=60, variables=variables)

    assert done.stderr == ""
    failed = samples(done.stdout, "subscriber_backlog", outbox="default", state="failed")
    assert sorted(failed) == [0, 5]
    removed = {"name": "subscriber_paused", "subscriber": "removed"}
    assert samples(done.stdout, outbox="default", **removed) == [0]
    assert samples(done.stdout, outbox="other", **removed) == [1]


@needs_fork
@pytest.mark.extended
def test_multiprocess_mode_adds_counters_and_reports_the_latest_backlog(tmp_path):
    variables = {"PROMETHEUS_MULTIPROC_DIR": str(tmp_path)}

    done = run_program(f"{_PROGRAMS}:count_in_three_processes", variables=variables)

    assert done.stderr == ""
    assert samples(done.stdout, "sends_total", result="success") == [7]
    assert samples(done.stdout, "outbox_backlog", state="pending") == [5]
    (last_round,) = samples(done.stdout, "relay_last_round_timestamp_seconds")
    assert abs(time.time() - last_round) < 60


@pytest.mark.parametrize(
    ("folder", "problem"), [("missing", "must be an existing directory"), (".", "was set after")]
)
def test_an_unusable_multiprocess_directory_is_rejected(folder, problem, tmp_path, monkeypatch):
    monkeypatch.setenv("PROMETHEUS_MULTIPROC_DIR", str(tmp_path / folder))

    with pytest.raises(ConfigurationError, match=f"PROMETHEUS_MULTIPROC_DIR {problem}"):
        PrometheusMetrics()


def test_invalid_arguments_are_named():
    with pytest.raises(TypeError, match="registry = 'shop': expected a CollectorRegistry"):
        PrometheusMetrics("shop")
    with pytest.raises(ValueError, match="outbox = '': must not be blank"):
        PrometheusMetrics(outbox="")
