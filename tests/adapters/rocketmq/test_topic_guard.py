"""A topic whose broker is down is not created again on another broker."""

import datetime as dt

import pytest

from pragmatic_ddd.application.outbox import EagerOutboxPublisher, OutboxRelay, OutboxRelayConfig
from pragmatic_ddd.application.topic_setup import TopicOptions
from pragmatic_ddd.ports import Delivered, OutboxStatus
from pragmatic_ddd_rocketmq import sender_routes, topology
from tests.services.rocketmq_cluster import disposable_cluster
from tests.support.databases import (
    mariadb_engine,
    outbox_database,
    postgresql_engine,
    sqlite_engine,
)
from tests.support.shops.rocketmq import a_stored_event, an_event_manager, unique
from tests.support.waiting import eventually

pytestmark = pytest.mark.service("rocketmq")

_SHORT = dt.timedelta(milliseconds=50)
_CONFIG = OutboxRelayConfig(backoff_base=_SHORT, backoff_cap=_SHORT)
_ADVICE = "start its broker, or run `pragmatic-ddd topics create`"


@pytest.fixture
def outbox(request, tmp_path):
    engine = request.param() if hasattr(request, "param") else sqlite_engine(tmp_path)
    with outbox_database(engine) as database:
        yield database


@pytest.fixture(params=["builtin", "native"])
def sender(request):
    return request.param


def record_receipts(store, *receipts):
    store.store([a_stored_event(aggregate_id=unique("order")) for _ in receipts])
    claims = store.claim_pending(batch_size=len(receipts), lease=_CONFIG.lease)
    pairs = zip(claims, receipts, strict=True)
    store.mark_sent([Delivered(claimed=claim, receipt=receipt) for claim, receipt in pairs])


def store_event(store, version=1):
    (stored,) = store.store([a_stored_event(aggregate_version=version)])
    return stored


def try_to_send(store, manager):
    """Return whether the next due event was sent."""
    relay = OutboxRelay(store=store, publisher=manager, config=_CONFIG)
    rounds = []

    def has_tried():
        rounds.append(relay.run_once())
        return rounds[-1].claimed

    eventually(has_tried)
    return bool(rounds[-1].sent)


@pytest.mark.parametrize(
    "outbox",
    [
        pytest.param(postgresql_engine, marks=pytest.mark.service("postgresql")),
        pytest.param(mariadb_engine, marks=pytest.mark.service("mariadb")),
    ],
    indirect=True,
)
def test_a_used_topic_is_created_again_only_by_an_operator(outbox, sender, caplog):
    topic = unique("replaced")
    store = outbox.store()
    record_receipts(store, f"C0A8 at offset 7 on {topic}")
    message = store_event(store).message

    with an_event_manager(topic, sender=sender) as manager:
        outbox.pass_time(dt.timedelta(days=1))
        assert not try_to_send(store, manager)
        assert _ADVICE in caplog.text
        assert store.find(message.message_id).attempts == 0

        manager.create_topics([topic], TopicOptions())
        eventually(lambda: try_to_send(store, manager))


def test_a_new_topic_is_created_at_once(outbox, sender, caplog):
    topic = unique("new")
    store = outbox.store()
    of_redis = f"1700000000000-0 on {topic}"
    record_receipts(store, of_redis, f"C0A8 at offset 7 on {topic}-old")

    with an_event_manager(topic, sender=sender) as manager:
        for version in (1, 2):  # the second one finds the receipt of the first
            store_event(store, version)
            eventually(lambda: try_to_send(store, manager))

    assert _ADVICE not in caplog.text


def test_the_eager_publisher_waits_too_and_later_receipts_do_not_end_the_wait(outbox, sender):
    topic = unique("stopped")
    store = outbox.store()
    record_receipts(store, f"C0A8 at offset 7 on {topic}")
    stored = store_event(store)
    config = OutboxRelayConfig(backoff_base=dt.timedelta(minutes=1))

    with an_event_manager(topic, sender=sender) as manager:
        with EagerOutboxPublisher(store=store, publisher=manager, config=config) as eager:
            eager.announce([stored], None)
            eventually(lambda: _ADVICE in str(store.find(stored.message.message_id).last_error))
        record_receipts(store, *["C0A8 at offset 7 on another-topic"] * 100)
        outbox.pass_time(dt.timedelta(minutes=1))

        assert not try_to_send(store, manager)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with disposable_cluster(tmp_path_factory.mktemp("rocketmq-cluster")) as cluster:
        for name in ("broker-a", "broker-b"):
            cluster.add_broker(name, {"autoCreateTopicEnable": "true"})
        yield cluster


@pytest.mark.slow
@pytest.mark.timeout(400)
def test_publishers_keep_the_order_during_a_restart_of_their_broker(cluster, outbox, sender):
    topic = unique("orders")
    cluster.create_topic(topic, "broker-a")
    settings = {"name_server": cluster.name_server.address, "sender": sender}
    store = outbox.store()

    with an_event_manager(topic, **settings) as running:
        store_event(store)
        eventually(lambda: try_to_send(store, running), seconds=60)
        cluster.brokers["broker-a"].kill()
        eventually(lambda: cluster.live_brokers(topic) == 0, seconds=60)
        message = store_event(store, 2).message

        with an_event_manager(topic, **settings) as deployed:
            try:
                assert not try_to_send(store, running)
                assert not try_to_send(store, deployed)
            finally:
                cluster.brokers["broker-a"].start()
            eventually(lambda: try_to_send(store, deployed), seconds=90)

    entry = store.find(message.message_id)
    assert entry.status is OutboxStatus.SENT
    assert " at offset 1 " in entry.receipt  # in the queue of the first event
    assert cluster.live_brokers(topic) == 1


@pytest.mark.slow
@pytest.mark.timeout(400)
def test_a_topic_that_several_brokers_could_create_waits_for_an_operator(cluster, outbox, sender):
    topic = unique("new")
    store = outbox.store()
    message = store_event(store).message
    eventually(lambda: cluster.live_brokers("TBW102") == 2, seconds=60)

    with an_event_manager(topic, name_server=cluster.name_server.address, sender=sender) as manager:
        assert not try_to_send(store, manager)
        entry = store.find(message.message_id)
        assert entry.attempts == 0
        assert "topics create --broker-name" in entry.last_error
        assert [finding.severity for finding in manager.diagnose([topic])] == ["error"]

        manager.create_topics([topic], TopicOptions(broker_names=["broker-b"]))
        eventually(lambda: try_to_send(store, manager), seconds=60)


@pytest.mark.slow
@pytest.mark.timeout(400)
def test_a_stopped_broker_does_not_release_the_events_of_an_unpinned_topic(
    cluster, outbox, sender, monkeypatch
):
    for module in (sender_routes, topology):
        monkeypatch.setattr(module, "REFRESH_SECONDS", 0)
    topic = unique("unpinned")
    cluster.create_topic(topic, "broker-a", "broker-b")
    store = outbox.store()
    message = store_event(store).message

    with an_event_manager(topic, name_server=cluster.name_server.address, sender=sender) as manager:
        for _ in range(10):
            assert not try_to_send(store, manager)
        cluster.brokers["broker-b"].kill()
        try:
            eventually(lambda: cluster.live_brokers(topic) == 1, seconds=60)
            for _ in range(10):
                assert not try_to_send(store, manager)
        finally:
            cluster.brokers["broker-b"].start()

    assert "is not pinned" in store.find(message.message_id).last_error
