"""The remoting adapter behind the remoting port of a proxy in cluster mode."""

import datetime as dt
import time

import pytest

from pragmatic_ddd.application.outbox import OutboxRelay
from pragmatic_ddd.application.topic_setup import TopicOptions
from pragmatic_ddd.errors import (
    EventUnconfirmedError,
    InfrastructureError,
    PartitionUnavailableError,
)
from pragmatic_ddd.ports import Receipt
from pragmatic_ddd_rocketmq.config import remoting_client
from pragmatic_ddd_rocketmq.errors import NoRouteError
from pragmatic_ddd_rocketmq.messages import MAX_BODY_BYTES, SHARDING_KEY
from pragmatic_ddd_rocketmq.sender import BuiltinSender
from pragmatic_ddd_rocketmq.topology import java_hash_code, jump_consistent_hash
from pragmatic_ddd_rocketmq_remoting.queues import queues_of
from tests.adapters.rocketmq.letters import ids, no_progress, plant
from tests.services import remoting
from tests.services.admin import MessageType
from tests.services.rocketmq_cluster import QUEUES_PER_BROKER, disposable_cluster
from tests.support.databases import outbox_database, sqlite_engine
from tests.support.shops.rocketmq import (
    a_config,
    a_message,
    a_stored_event,
    an_event_manager,
    unique,
)
from tests.support.waiting import holds

pytestmark = [pytest.mark.slow, pytest.mark.service("rocketmq"), pytest.mark.timeout(600)]

_DEADLINE = dt.timedelta(seconds=60)
_USABLE_TYPES = [MessageType.FIFO, MessageType.NORMAL]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with disposable_cluster(tmp_path_factory.mktemp("rocketmq-cluster")) as cluster:
        cluster.add_broker("broker-a", {"autoCreateTopicEnable": "true"})
        cluster.add_broker("broker-b")
        cluster.add_proxy({"topicConfigCacheRefreshSeconds": 1})
        yield cluster


@pytest.fixture
def settings(cluster):
    timeout = dt.timedelta(seconds=30)
    return {"name_server": cluster.proxy_remoting, "send_msg_timeout": timeout}


def _topic(cluster, kind=MessageType.FIFO, name=None):
    topic = name or unique("events")
    cluster.create_topic(topic, "broker-a", message_type=kind)
    return topic


def _stored(cluster, topic, count):
    """Wait for this many messages, and return each one with its queue number."""
    queues = queues_of(remoting_client(a_config(name_server=cluster.name_server.address)), topic)
    holds(lambda: sum(len(queue.offsets()) for queue in queues) >= count, _DEADLINE)
    found = [(queue.number, message) for queue in queues for message in queue.read(queue.offsets())]
    assert len(found) == count
    return found


@pytest.mark.parametrize("length", [1, 5])
@pytest.mark.parametrize("kind", _USABLE_TYPES)
def test_runs_are_stored_once_in_order_and_with_their_own_key(cluster, settings, kind, length):
    topic = _topic(cluster, kind)
    aggregates = [f"order-{number}" for number in range(1 if length == 1 else 150)]
    sent = {aggregate: [] for aggregate in aggregates}

    with an_event_manager(topic, **settings) as manager:
        for _ in range(2):  # before and after the topic's type is known
            runs = [
                [a_stored_event(aggregate_id=aggregate_id) for _ in range(length)]
                for aggregate_id in aggregates
            ]
            results = manager.publish_runs(runs)
            assert [list(map(type, run_results)) for run_results in results] == [
                [Receipt] * length
            ] * len(runs)
            for run in runs:
                sent[run[0].aggregate_id] += [message.message_id for message in run]

    stored = {}
    for queue, message in _stored(cluster, topic, 2 * length * len(aggregates)):
        key = message.properties[SHARDING_KEY]
        assert queue == jump_consistent_hash(java_hash_code(key), QUEUES_PER_BROKER)
        stored.setdefault(key, []).append(message.properties["ce_id"])
    assert stored == sent


@pytest.mark.parametrize("kind", _USABLE_TYPES)
def test_the_largest_body_is_stored(cluster, settings, kind):
    topic = _topic(cluster, kind)

    with an_event_manager(topic, **settings) as manager:
        manager.publish_stored(a_stored_event(payload=b"x" * MAX_BODY_BYTES))

    ((_, message),) = _stored(cluster, topic, 1)
    assert len(message.body) == MAX_BODY_BYTES


def test_a_long_key_does_not_overflow_the_properties_of_a_fifo_batch(cluster, settings):
    topic, key = _topic(cluster), "k" * 20_000
    sender = BuiltinSender(remoting_client(a_config(**settings)), "shop")
    run = [a_message(topic=topic, sharding_key=key)] * 2

    (results,) = sender.send_runs([run], time.monotonic())
    sender.close(within=_DEADLINE)

    stored = _stored(cluster, topic, len(results))
    assert {message.properties[SHARDING_KEY] for _, message in stored} == {key}


def test_events_wait_until_a_topic_has_a_usable_type(cluster, settings):
    topic, event = _topic(cluster, MessageType.DELAY), a_stored_event()

    with an_event_manager(topic, **settings) as manager:
        with pytest.raises(PartitionUnavailableError, match=r"has type DELAY.*message\.type=FIFO"):
            manager.publish_stored(event)
        _topic(cluster, MessageType.FIFO, topic)

        assert holds(lambda: isinstance(manager.publish_runs([[event]])[0][0], Receipt), _DEADLINE)

    _stored(cluster, topic, 1)


@pytest.mark.parametrize("kind", _USABLE_TYPES)
def test_a_delayed_message_is_never_sent_without_its_delay(cluster, settings, kind):
    topic = _topic(cluster, kind)
    sender = BuiltinSender(remoting_client(a_config(**settings)), "shop")
    try:
        sender.send(a_message(topic=topic))
        with pytest.raises(NoRouteError, match="delayed message"):
            sender.send(a_message(topic=topic, delay_level=18))
    finally:
        sender.close(within=_DEADLINE)

    _stored(cluster, topic, 1)


def test_a_missing_topic_is_not_created_and_rejects_no_event(settings):
    topic = unique("missing")

    with an_event_manager(topic, **settings) as manager:
        with pytest.raises(PartitionUnavailableError, match="create the topic"):
            manager.publish_stored(a_stored_event())
        (finding,) = manager.diagnose([topic])

    assert finding.severity == "error"
    assert f"topic {topic} does not exist" in finding.problem
    assert "-n <name servers>" in finding.fix


@pytest.mark.parametrize("kind", _USABLE_TYPES)
def test_dead_letters_are_redriven_and_discarded(cluster, settings, kind):
    topic, group = _topic(cluster, kind), unique("warehouse")
    _topic(cluster, kind, f"{group}-dead-letter")
    direct = an_event_manager(topic, consumer_group=group, name_server=cluster.name_server.address)
    for _ in range(2):
        plant(direct.dead_letter_queue(), dead_letter_topic=topic)
    native = settings | {"sender": "native"}  # a redrive must not use librocketmq
    letters = an_event_manager(topic, consumer_group=group, **native).dead_letter_queue()
    first, second = ids(letters)

    assert letters.redrive([first], no_progress) == 1
    assert letters.discard([second], no_progress) == 1

    assert ids(letters) == []
    _stored(cluster, topic, 1)


def test_topics_create_asks_for_a_name_server(settings):
    with pytest.raises(InfrastructureError, match="must list name servers, not proxies"):
        an_event_manager("shop", **settings).create_topics(["shop"], TopicOptions())


def test_a_publisher_with_the_builtin_sender_has_no_findings(cluster, settings):
    topic = _topic(cluster)

    assert an_event_manager(topic, **settings).diagnose([topic]) == []


def test_the_native_sender_is_reported(cluster, settings, caplog):
    topic = _topic(cluster)

    with an_event_manager(topic, sender="native", **settings) as manager:
        with pytest.raises(EventUnconfirmedError):
            manager.publish_stored(a_stored_event())
        (finding,) = manager.diagnose([topic])

        assert holds(lambda: "remove rocketmq.sender = native" in caplog.text, _DEADLINE)
    assert finding.severity == "error"
    assert "remove rocketmq.sender = native" in finding.fix


def test_a_pin_that_the_proxy_hides_is_not_reported_as_missing(cluster, settings, caplog):
    topic = unique("pinned")
    cluster.create_topic(topic, "broker-a", "broker-b", pinned=True)
    runs = [[a_stored_event(aggregate_id=f"order-{number}")] * 2 for number in range(20)]

    with an_event_manager(topic, **settings) as manager:
        results = manager.publish_runs(runs)
        (finding,) = manager.diagnose([topic])

    assert [list(map(type, run_results)) for run_results in results] == [[Receipt] * 2] * 20
    for text in (finding.problem, caplog.text):
        assert "does not report pins" in text


def test_the_outbox_does_not_wait_for_a_pin_that_the_proxy_hides(cluster, tmp_path):
    topic = unique("pinned")
    cluster.create_topic(topic, "broker-a", "broker-b", pinned=True)

    with (
        outbox_database(sqlite_engine(tmp_path)) as database,
        an_event_manager(topic, name_server=cluster.proxy_remoting) as manager,
    ):
        store = database.store()
        store.store([a_stored_event()])
        relay = OutboxRelay(store=store, publisher=manager)

        assert holds(lambda: relay.run_once().sent, _DEADLINE)


def test_diagnose_reports_a_broker_that_could_recreate_a_topic_only_without_the_proxy(
    cluster, settings
):
    on_creating_broker = _topic(cluster)
    on_other_broker = unique("events")
    cluster.create_topic(on_other_broker, "broker-b")
    topics = [on_creating_broker, on_other_broker]
    direct = an_event_manager(on_other_broker, name_server=cluster.name_server.address)

    (finding,) = direct.diagnose(topics)

    assert (finding.check, finding.severity) == ("topics", "warning")
    assert on_other_broker in finding.problem
    assert "create it again on broker broker-a" in finding.problem
    assert "autoCreateTopicEnable=false" in finding.fix
    assert an_event_manager(on_other_broker, **settings).diagnose(topics) == []


def test_diagnose_ignores_the_template_of_a_broker_that_no_longer_creates_topics(cluster):
    topic = unique("events")
    cluster.create_topic(topic, "broker-b")
    manager = an_event_manager(topic, name_server=cluster.name_server.address)
    port = cluster.brokers["broker-a"].server.ports[0]
    update = remoting.RequestCode.UPDATE_BROKER_CONFIG

    remoting.request(port, update, body=b"autoCreateTopicEnable=false")
    try:
        (finding,) = manager.diagnose([topic, "missing"])
    finally:
        remoting.request(port, update, body=b"autoCreateTopicEnable=true")

    assert finding.severity == "warning"
    assert finding.problem == "topic missing does not exist, and no broker will create it"
