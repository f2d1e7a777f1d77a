"""Which earlier events a new consumer group receives, and how that is reported."""

import datetime as dt
import logging

import pytest
import sqlalchemy as sa

from pragmatic_ddd.application.topic_setup import TopicOptions
from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd_app import Application
from tests.adapters.rocketmq.earlier_events import expire_stored_events, queues, wait_until_stored
from tests.services.admin import MessageType, update_topic
from tests.services.rocketmq_cluster import SHORT_RETENTION, disposable_cluster
from tests.support import servers
from tests.support.brokers.catalogue import broker as broker_named
from tests.support.shops.rocketmq_grpc import OrderPaid, a_group, an_event_manager
from tests.support.waiting import holds

pytestmark = pytest.mark.service("rocketmq-grpc")

_DEADLINE = dt.timedelta(seconds=90)
_PATIENT = dt.timedelta(seconds=30)


def _publish(topic, totals, **settings):
    with an_event_manager(topic, send_timeout=_PATIENT, **settings) as events:
        events.publish_all([OrderPaid(aggregate_id="order-1", total=total) for total in totals])


def _totals_until_3(manager):
    totals = []
    manager.register_subscriber("note", OrderPaid, lambda event: totals.append(event.total))
    with manager:
        assert holds(lambda: 3 in totals, _DEADLINE)
    return totals


def _levels(caplog, text):
    return [record.levelname for record in caplog.records if text in record.getMessage()]


def test_a_new_group_receives_all_events_of_a_recent_topic(topic, caplog):
    caplog.set_level(logging.INFO, "pragmatic_ddd.rocketmq_remoting")
    name_server = servers.rocketmq_name_server()
    _publish(topic, [1, 2, 3])
    wait_until_stored(name_server, topic, 3)
    manager = an_event_manager(topic, consumer_group=a_group(), name_server=name_server)

    (finding,) = manager.diagnose([topic])

    assert _totals_until_3(manager) == [1, 2, 3]
    report = f"receives at most 3 of the 3 earlier events of topic {topic}"
    assert report in finding.problem
    assert _levels(caplog, report) == ["INFO"]
    assert manager.diagnose([topic]) == []


def test_a_group_that_starts_from_now_skips_the_earlier_events(topic):
    name_server = servers.rocketmq_name_server()
    _publish(topic, [1, 2])
    wait_until_stored(name_server, topic, 2)
    manager = an_event_manager(topic, consumer_group=a_group(), name_server=name_server)

    manager.set_start_positions([topic], TopicOptions(start_from="now"))
    _publish(topic, [3])

    assert _totals_until_3(manager) == [3]


def test_seek_places_only_a_new_group(topic):
    name_server = servers.rocketmq_name_server()
    _publish(topic, [1, 2])
    wait_until_stored(name_server, topic, 2)
    group = a_group()
    app = Application.service(
        group,
        sa.create_engine("sqlite://"),
        metadata=sa.MetaData(),
        events=[OrderPaid],
        broker=broker_named("rocketmq_grpc").url,
        topic=topic,
        settings={"rocketmq-grpc.name-server": name_server},
    )
    app.subscriber("note", event_type=OrderPaid, topic=topic)(lambda _: None)

    for place in ("after-gap", dt.datetime.now(dt.UTC)):
        with pytest.raises(ConfigurationError, match="can only place a new group"):
            app.seek(topic, to=place)
    assert "receives 2 earlier events" in app.seek(topic, to="earliest", dry_run=True).detail
    assert "skips 2 earlier events" in app.seek(topic, to="now").detail
    with pytest.raises(ConfigurationError, match="already has a position"):
        app.seek(topic, to="earliest")

    assert sum(queue.position_of(group) for queue in queues(name_server, topic)) == 2


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_a_new_group_starts_at_the_last_event_of_a_queue_whose_first_has_expired(tmp_path, caplog):
    with disposable_cluster(tmp_path) as cluster:
        name_server = cluster.name_server.address
        cluster.add_broker("broker-a", SHORT_RETENTION)
        cluster.create_topic("events", "broker-a")
        cluster.create_group("billing")
        settings = {"endpoints": cluster.add_proxy(), "name_server": name_server}
        _publish("events", [1], **settings)
        wait_until_stored(name_server, "events", 1)
        expire_stored_events(cluster, "events")
        _publish("events", [2, 3], **settings)
        wait_until_stored(name_server, "events", 2)

        totals = _totals_until_3(an_event_manager("events", consumer_group="billing", **settings))

    assert totals == [3]
    assert _levels(caplog, "receives at most 1 of the 2 earlier events") == ["WARNING"]


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_a_group_that_was_stopped_reads_an_added_queue_from_its_start(tmp_path):
    with disposable_cluster(tmp_path) as cluster:
        name_server = cluster.name_server.address
        # The broker then starts a group at a queue's last message, as a busy one does.
        cluster.add_broker("broker-a", {"initPopOffsetByCheckMsgInMem": "false"})
        broker = cluster.brokers["broker-a"].server.ports[0]
        update_topic(broker, "events", 1, MessageType.FIFO)
        cluster.create_group("billing")
        endpoints = cluster.add_proxy({"topicRouteServiceCacheRefreshSeconds": 1})
        settings = {"endpoints": endpoints, "name_server": name_server}
        _publish("events", [3], **settings)
        _totals_until_3(an_event_manager("events", consumer_group="billing", **settings))
        update_topic(broker, "events", 16, MessageType.FIFO)

        def reaches_an_added_queue():
            _publish("events", [0], **settings)
            return any(queue.offsets() for queue in queues(name_server, "events")[1:])

        assert holds(reaches_an_added_queue, _DEADLINE)
        _publish("events", [1, 2, 3], **settings)

        totals = _totals_until_3(an_event_manager("events", consumer_group="billing", **settings))

    assert [total for total in totals if total] == [1, 2, 3]
