"""``Application`` uses the optional members of an event manager, also through a proxy."""

import datetime as dt
import itertools

import attrs
import pytest

from pragmatic_ddd.application.diagnosis import Finding, Severity
from pragmatic_ddd.application.health import ComponentHealth
from pragmatic_ddd.errors import ConfigurationError, InfrastructureError
from pragmatic_ddd.ports import ConsumerLag
from pragmatic_ddd_app.doctor import subscriber_checks
from pragmatic_ddd_local import CountingMetrics
from pragmatic_ddd_redis import RedisConfig, RedisStreamsEventManager
from tests.adapters.app.shop import Paid, Shipped, an_app
from tests.adapters.app.test_application import engine
from tests.support.custom_broker import CustomBroker

__all__ = ["engine"]


class Topics:
    def resolve(self, event_type, *, subscriber=None):
        return {Paid.event_type: "payments", Shipped.event_type: "parcels"}[event_type]


@attrs.frozen
class Config:
    consumer_group: str = "warehouse"


class Proxy:
    """Forwards every member, so that ``inspect.getattr_static`` finds none."""

    def __init__(self, manager, members):
        self._manager, self._members = manager, {"config": Config(), "topics": Topics(), **members}

    def __getattr__(self, name):
        return self._members[name] if name in self._members else getattr(self._manager, name)


def app_with(engine, **members):
    app = an_app(
        engine, event_manager=lambda serializer: Proxy(CustomBroker(serializer, Topics()), members)
    )
    app.subscriber("packing", event_type=Paid, topic="payments")(lambda _: None)
    return app


def with_lag(engine, counts, oldest_seconds=None):
    """Return an application whose lag takes these values in turn."""
    counts = iter(counts)

    def consumer_lag(topics):
        count = next(counts)
        return [
            ConsumerLag(topic=topic, messages=count, oldest_seconds=oldest_seconds)
            for topic in topics
        ]

    return app_with(engine, consumer_lag=consumer_lag)


def lag_result(app, **options):
    return next(result for result in app.run_checks(**options) if result.check == "consumer-lag")


def test_members_are_found_through_a_proxy(engine):
    finding = Finding(check="broker", severity=Severity.WARNING, problem="slow", fix="wait")
    app = app_with(
        engine,
        diagnose=lambda _: [finding],
        create_topics=lambda topics, _: topics,
        dead_letter_queue=lambda: "queue",
        check_health=lambda: ComponentHealth.not_ready("rebalancing"),
    )

    assert app.create_topics() == ["parcels", "payments"]
    assert app.dead_letters.queue == "queue"
    assert finding in [
        reported for result in app.run_checks(skip=["dead-letters"]) for reported in result.findings
    ]
    with app:
        assert app.health().components["consumers"].detail == "rebalancing"


def test_missing_members_and_members_that_are_none_are_not_used(engine):
    app = app_with(engine, check_health=None)

    assert (app.create_topics(), app.dead_letters, app.diagnose()) == ([], None, [])
    assert lag_result(app).status == "skipped"
    with app:
        assert app.health().components["consumers"].detail == "started; not monitored"


def test_a_lag_that_the_broker_does_not_report_is_skipped_instead_of_ok(engine):
    result = lag_result(app_with(engine, consumer_lag=lambda _: []))

    assert result.status == "skipped"
    assert "warehouse" in result.skip_reason


def test_an_old_unacknowledged_message_is_a_warning(engine):
    (finding,) = with_lag(engine, [3], oldest_seconds=61).diagnose()

    assert (finding.check, finding.severity) == ("consumer-lag", "warning")
    assert "group warehouse is 3 messages behind on payments" in finding.problem
    assert "61 s" in finding.problem
    assert "pragmatic-ddd run" in finding.fix


@pytest.mark.parametrize(
    ("counts", "oldest_seconds"),
    [([50_000], 59), ([0], None), ([0], 600), ([9, 8], None), ([3, 5, 7, 6], None)],
)
def test_a_busy_or_idle_group_is_reported_without_a_warning(
    engine, monkeypatch, counts, oldest_seconds
):
    monkeypatch.setattr(subscriber_checks, "_SAMPLE_INTERVAL_SECONDS", 0)
    monkeypatch.setattr(subscriber_checks, "_SAMPLING_SECONDS", 60)

    result = lag_result(with_lag(engine, counts, oldest_seconds))

    assert result.status == "ok"
    assert [(lag.topic, lag.messages) for lag in result.topics] == [("payments", counts[-1])]


@pytest.mark.parametrize("step", [0, 1])
def test_a_lag_of_unknown_age_that_does_not_fall_is_a_warning(engine, monkeypatch, step):
    monkeypatch.setattr(subscriber_checks, "_SAMPLE_INTERVAL_SECONDS", 0)
    monkeypatch.setattr(subscriber_checks, "_SAMPLING_SECONDS", 0)

    (finding,) = with_lag(engine, itertools.count(4, step)).diagnose()

    assert f"{4 + step} messages behind on payments, and the lag did not fall" in finding.problem


@pytest.mark.parametrize("kind", [InfrastructureError, KeyError])
def test_a_failed_lag_query_is_a_warning_without_a_password(engine, kind):
    def consumer_lag(_):
        raise kind("amqp://guest:hunter2@broker/ is down")

    (finding,) = app_with(engine, consumer_lag=consumer_lag).diagnose()

    assert finding.severity == "warning"
    assert "cannot read the lag of group warehouse" in finding.problem
    assert "hunter2" not in finding.problem


@pytest.mark.parametrize("options", [{"skip": ["broker"]}, {"roles": "write,relay"}])
def test_the_lag_is_not_read_without_the_broker_or_the_consume_role(engine, options):
    result = lag_result(with_lag(engine, [3], oldest_seconds=61), **options)

    assert (result.status, result.findings) == ("skipped", ())


def threshold_of(app):
    return app._lifecycle.relay_application().relay.publisher.slow_handler_threshold.total_seconds()


def test_the_slow_handler_threshold_reaches_the_event_manager(engine):
    url, settings = "redis://127.0.0.1:63799", {"consumer.slow-handler-threshold": "5s"}

    def own(serializer):
        threshold = dt.timedelta(seconds=7)
        config = RedisConfig(url=url)
        return RedisStreamsEventManager(
            config, serializer, Topics(), slow_handler_threshold=threshold
        )

    assert threshold_of(an_app(engine, broker=url, topic="shop")) == 60
    assert threshold_of(an_app(engine, broker=url, topic="shop", settings=settings)) == 5
    assert threshold_of(an_app(engine, event_manager=own)) == 7
    assert threshold_of(an_app(engine, event_manager=own, settings=settings)) == 5
    assert an_app(engine, settings=settings).diagnose() == []


def test_an_invalid_or_misspelt_slow_handler_threshold_is_reported(engine):
    with pytest.raises(ConfigurationError, match=r"consumer\.slow-handler-threshold"):
        an_app(engine, settings={"consumer.slow-handler-threshold": "0s"})

    settings = {"consumer.slow-handler-treshold": "5s", "consumer.name": "the service's own"}
    (finding,) = an_app(engine, settings=settings).diagnose()

    assert "did you mean consumer.slow-handler-threshold?" in finding.fix


def test_a_custom_event_manager_without_metrics_gets_the_applications(engine):
    shared, own = CountingMetrics(), CountingMetrics()

    def metrics_with(**options):
        def create(serializer):
            config = RedisConfig(url="redis://127.0.0.1:63799")
            return RedisStreamsEventManager(config, serializer, Topics(), **options)

        app = an_app(engine, event_manager=create, metrics=shared)
        return app._lifecycle.relay_application().relay.publisher.metrics

    assert (metrics_with(), metrics_with(metrics=own)) == (shared, own)
