"""A cluster of two brokers that require an account."""

import datetime as dt
from collections import Counter
from contextlib import contextmanager, suppress

import pytest

from pragmatic_ddd.application.outbox import OutboxRelay, OutboxRelayConfig
from pragmatic_ddd.errors import EventPublishError, InfrastructureError
from pragmatic_ddd.ports import OutboxStatus
from pragmatic_ddd_orjson.java_format import JavaFormat
from pragmatic_ddd_rocketmq import RocketMqStartError, topology
from pragmatic_ddd_rocketmq.config import remoting_client
from pragmatic_ddd_rocketmq.topology import java_hash_code, jump_consistent_hash
from pragmatic_ddd_rocketmq_remoting.offsets import store_initial_offsets
from pragmatic_ddd_rocketmq_remoting.queues import queues_of
from tests.adapters.rocketmq.letters import ids, no_progress, plant
from tests.services import remoting
from tests.services.rocketmq_cluster import QUEUES_PER_BROKER, acl_settings, disposable_cluster
from tests.support import child
from tests.support.databases import outbox_database, sqlite_engine
from tests.support.shops.events import OrderPaid
from tests.support.shops.rocketmq import a_config, a_stored_event, an_event_manager, unique, warm_up
from tests.support.waiting import holds

# The first test also waits for the whole cluster to start.
pytestmark = [pytest.mark.service("rocketmq"), pytest.mark.timeout(300)]

_BROKERS = ("broker-a", "broker-b")
_ACCOUNT = {"access_key": "shop", "secret_key": "right-secret"}
_DEADLINE = dt.timedelta(seconds=120)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with disposable_cluster(tmp_path_factory.mktemp("rocketmq-cluster")) as cluster:
        for name in _BROKERS:
            cluster.add_broker(name, acl_settings(**_ACCOUNT))
        yield cluster


@pytest.fixture
def settings(cluster):
    return {"name_server": cluster.name_server.address, **_ACCOUNT}


@pytest.fixture
def topic(cluster):
    topic = unique("pinned")
    cluster.create_topic(topic, *_BROKERS, pinned=True)
    return topic


@pytest.mark.parametrize(
    "account",
    [{"secret_key": "wrong-secret"}, {"access_key": "unknown"}, dict.fromkeys(_ACCOUNT)],
    ids=["wrong-secret", "unknown-account", "no-account"],
)
def test_a_consumer_with_invalid_credentials_does_not_start(topic, settings, account):
    manager = an_event_manager(topic, consumer_group=unique("warehouse"), **settings | account)
    manager.register_subscriber("show", OrderPaid, print)

    with pytest.raises(RocketMqStartError, match=r"denied .* rocketmq\.secret-key") as caught:
        manager.start()

    assert "-secret" not in str(caught.value)


@pytest.mark.parametrize("sender", ["builtin", pytest.param("native", marks=pytest.mark.slow)])
def test_a_consumer_with_valid_credentials_consumes(cluster, settings, sender):
    settings |= {"sender": sender}
    topic = unique("events")
    cluster.create_topic(topic, "broker-b")
    with child.started(
        "tests.adapters.rocketmq.programs.cluster:consume", topic, settings
    ) as consumer:
        consumer.wait_for_line("total 7")

    assert "denied" not in "".join(consumer.output)


@pytest.mark.parametrize(("secret", "warnings"), [({}, 0), ({"secret_key": "wrong-secret"}, 1)])
def test_offsets_that_cannot_be_stored_are_reported(cluster, settings, caplog, secret, warnings):
    topic, config = unique("events"), a_config(**settings | secret)
    cluster.create_topic(topic, "broker-a")

    store_initial_offsets(remoting_client(config), unique("warehouse"), [topic], risk="the risk")

    assert caplog.text.count("; the risk") == warnings


@pytest.mark.parametrize("pinned", [True, False], ids=["pinned", "unpinned"])
def test_both_senders_choose_the_same_broker_and_queue(cluster, settings, pinned):
    """Otherwise, changing ``rocketmq.sender`` in a rolling deploy would reorder events."""
    topic = unique("events")
    cluster.create_topic(topic, *_BROKERS, pinned=pinned)
    aggregates = [*(f"order-{number}" for number in range(60)), "订单 😀"]

    for sender in ("native", "builtin"):
        with an_event_manager(topic, sender=sender, **settings) as manager:
            warm_up(manager)
            for aggregate in aggregates:
                manager.publish_stored(a_stored_event(aggregate_id=aggregate))

    queues = queues_of(remoting_client(a_config(**settings)), topic)
    assert holds(
        lambda: sum(len(queue.offsets()) for queue in queues) == 2 * len(aggregates), _DEADLINE
    )
    for queue in queues:
        stored = [message.properties["ce_subject"] for message in queue.read(queue.offsets())]
        assert set(Counter(stored).values()) == {2}


@pytest.mark.parametrize("sender", ["builtin", "native"])
def test_an_unpinned_topic_is_reported_with_the_command_that_pins_it(
    cluster, settings, caplog, sender
):
    topic = unique("unpinned")
    cluster.create_topic(topic, *_BROKERS)
    command = (
        f"mqadmin updateOrderConf -n '{cluster.name_server.address}' -m put -t {topic} "
        f"-v 'broker-a:4;broker-b:4'"
    )

    def warns():
        with suppress(EventPublishError):
            manager.publish_stored(a_stored_event())
        return command in caplog.text

    with an_event_manager(topic, sender=sender, **settings) as manager:
        assert holds(warns, _DEADLINE)


@contextmanager
def _outbox_with_event(folder, manager):
    """Yield a function that runs a relay, and returns the event's row."""
    with outbox_database(sqlite_engine(folder)) as database, manager:
        store = database.store()
        relay = OutboxRelay(store=store, publisher=manager)
        (stored,) = store.store([a_stored_event()])

        def relayed():
            database.pass_time(dt.timedelta(minutes=10))
            relay.run_once()
            return store.find(stored.message.message_id)

        yield relayed


@pytest.mark.parametrize("sender", ["builtin", "native"])
def test_the_events_of_an_unpinned_topic_wait_until_it_is_pinned(
    cluster, settings, tmp_path, monkeypatch, sender
):
    monkeypatch.setattr(topology, "REFRESH_SECONDS", 0)
    topic = unique("unpinned")
    cluster.create_topic(topic, *_BROKERS)
    manager = an_event_manager(topic, sender=sender, **settings)

    with _outbox_with_event(tmp_path, manager) as relayed:
        advice = f"-m put -t {topic} -v 'broker-a:4;broker-b:4'"
        assert holds(lambda: advice in str(relayed().last_error), _DEADLINE)
        entry = relayed()
        assert (entry.status, entry.attempts) == (OutboxStatus.PENDING, 0)

        cluster.create_topic(topic, *_BROKERS, pinned=True)
        assert holds(lambda: relayed().status is OutboxStatus.SENT, _DEADLINE)


def test_a_topic_in_a_java_format_needs_no_pin(cluster, settings, tmp_path):
    topic = unique("unpinned")
    cluster.create_topic(topic, *_BROKERS)
    manager = an_event_manager(topic, **settings)
    manager.formats = {topic: JavaFormat({"Paid": OrderPaid}, send_to={OrderPaid: ["ship"]})}

    assert [finding.severity for finding in manager.diagnose([topic])] == ["warning"]
    with _outbox_with_event(tmp_path, manager) as relayed:
        assert holds(lambda: relayed().status is OutboxStatus.SENT, _DEADLINE)


def test_dead_letters_on_several_brokers_need_the_account(cluster, settings):
    group = unique("warehouse")
    cluster.create_topic(f"{group}-dead-letter", *_BROKERS)
    queue = an_event_manager("none", consumer_group=group, **settings).dead_letter_queue()
    plant(queue, queue_index=QUEUES_PER_BROKER + 1)
    plant(queue, queue_index=2)
    wrong = an_event_manager("none", consumer_group=group, **settings | {"secret_key": "wrong"})

    assert sorted(ids(queue)) == ["broker-a-2-0", "broker-b-1-0"]
    assert queue.discard(["broker-b-1-0"], no_progress) == 1
    assert ids(queue) == ["broker-a-2-0"]
    with pytest.raises(InfrastructureError, match="check the access key"):
        ids(wrong.dead_letter_queue())


def test_diagnose_finds_wrong_credentials_and_missing_or_unpinned_topics(cluster, topic, settings):
    unpinned = unique("unpinned")
    cluster.create_topic(unpinned, *_BROKERS)
    manager = an_event_manager(topic, **settings)
    wrong = an_event_manager(topic, **settings | {"secret_key": "wrong-secret"})

    assert manager.diagnose([topic]) == []
    spread, missing = manager.diagnose([unpinned, "missing"])
    assert f"-m put -t {unpinned} -v 'broker-a:4;broker-b:4'" in spread.fix
    assert (spread.severity, missing.check, missing.severity) == ("error", "topics", "error")
    assert "topic missing does not exist" in missing.problem
    findings = wrong.diagnose([topic])
    assert [finding.check for finding in findings] == ["broker", "broker"]
    assert "rocketmq.secret-key" in findings[0].fix
    assert "wrong-secret" not in str(findings)


def test_diagnose_finds_a_size_limit_and_a_group_that_the_broker_will_not_create(cluster, settings):
    topic, group = unique("events"), unique("warehouse")
    for name in (topic, f"{group}-dead-letter"):
        cluster.create_topic(name, "broker-b")
    manager = an_event_manager(topic, consumer_group=group, **settings)

    def configure(size, creates_groups):
        body = f"maxMessageSize={size}\nautoCreateSubscriptionGroup={creates_groups}".encode()
        port = cluster.brokers["broker-b"].server.ports[0]
        remoting.request(port, remoting.RequestCode.UPDATE_BROKER_CONFIG, body=body)

    assert manager.diagnose([topic]) == []
    configure(65536, "false")
    try:
        size, missing = manager.diagnose([topic])
    finally:
        configure(4194304, "true")

    assert (size.check, missing.check) == ("size-limits", "topics")
    assert size.fix.endswith("-k maxMessageSize -v 4194304")
    assert missing.fix.endswith(f"-g {group}")


@pytest.mark.parametrize("sender", ["builtin", "native"])
def test_only_the_aggregates_of_a_dead_broker_wait_and_they_use_no_attempts(
    cluster, topic, settings, tmp_path, caplog, *, sender
):
    on_a, on_b = [], []
    for aggregate in map(str, range(20)):
        queue = jump_consistent_hash(java_hash_code(aggregate), 2 * QUEUES_PER_BROKER)
        (on_a if queue < QUEUES_PER_BROKER else on_b).append(aggregate)
    waiting = [a_stored_event(aggregate_id=aggregate_id) for aggregate_id in on_a]
    cluster.create_topic("on-both-dead-letter", *_BROKERS, pinned=True)
    cluster.brokers["broker-a"].kill()
    assert holds(lambda: cluster.live_brokers(topic) == 1, _DEADLINE)

    def relay_until_sent(messages):
        def are_sent():
            database.pass_time(dt.timedelta(minutes=1))
            relay.run_once()
            return all(
                store.find(message.message_id).status is OutboxStatus.SENT for message in messages
            )

        assert holds(are_sent, _DEADLINE)

    with (
        outbox_database(sqlite_engine(tmp_path)) as database,
        an_event_manager(topic, sender=sender, **settings) as manager,
    ):
        store = database.store()
        relay = OutboxRelay(
            store=store, publisher=manager, config=OutboxRelayConfig(max_attempts=2)
        )
        store.store(waiting)
        try:
            assert [finding.problem for finding in manager.diagnose([topic])] == [
                f"broker broker-a of topic {topic} is down"
            ]
            reader = an_event_manager(topic, consumer_group="on-both", **settings)
            with pytest.raises(InfrastructureError, match="broker broker-a is down"):
                ids(reader.dead_letter_queue())
            for version in range(1, 5):
                flowing = [
                    a_stored_event(aggregate_id=aggregate_id, aggregate_version=version)
                    for aggregate_id in on_b
                ]
                store.store(flowing)
                relay_until_sent(flowing)
            for message in waiting:
                entry = store.find(message.message_id)
                assert (entry.status, entry.attempts) == (OutboxStatus.PENDING, 0)
                assert "broker-a" in entry.last_error
        finally:
            cluster.brokers["broker-a"].start()
        relay_until_sent(waiting)

    assert "not pinned" not in caplog.text
