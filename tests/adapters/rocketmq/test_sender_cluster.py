"""The built-in sender with two real brokers that use TLS and have a low size limit."""

import datetime as dt

import pytest

from pragmatic_ddd.errors import (
    BrokerUnavailableError,
    EventRejectedError,
    PartitionUnavailableError,
)
from pragmatic_ddd.ports import Receipt
from pragmatic_ddd_rocketmq import sender_routes
from pragmatic_ddd_rocketmq.topology import java_hash_code, jump_consistent_hash
from tests.services.rocketmq_cluster import QUEUES_PER_BROKER, disposable_cluster
from tests.support.shops.rocketmq import a_stored_event, an_event_manager, unique
from tests.support.waiting import holds

pytestmark = [pytest.mark.service("rocketmq"), pytest.mark.slow]

_BROKERS = ("broker-a", "broker-b")
_MAX_BYTES = 65536
_DEADLINE = dt.timedelta(seconds=120)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory, certificate):
    options = (
        f"-Dtls.test.mode.enable=false -Dtls.server.certPath={certificate} "
        f"-Dtls.server.keyPath={certificate.with_suffix('.key')}"
    )
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("JAVA_TOOL_OPTIONS", options)
        with disposable_cluster(tmp_path_factory.mktemp("rocketmq-cluster")) as cluster:
            for name in _BROKERS:
                cluster.add_broker(name, {"maxMessageSize": str(_MAX_BYTES)})
            yield cluster


@pytest.fixture
def settings(cluster, certificate):
    return {
        "name_server": cluster.name_server.address,
        "tls": True,
        "tls_ca_file": certificate,
        "send_msg_timeout": dt.timedelta(seconds=30),
    }


@pytest.fixture
def topic(cluster):
    topic = unique("unpinned")
    cluster.create_topic(topic, *_BROKERS)
    return topic


def test_tls_verifies_the_certificate_and_the_host_name(cluster, topic, settings):
    with an_event_manager(topic, check_at_start=True, **settings) as manager:
        for _ in range(3):
            manager.publish_stored(a_stored_event())

    other_name = f"localhost:{cluster.name_server.number}"
    for change in ({"tls_ca_file": None}, {"name_server": other_name}):
        with (
            an_event_manager(topic, **settings | change) as manager,
            pytest.raises(BrokerUnavailableError, match="CERTIFICATE_VERIFY_FAILED"),
        ):
            manager.publish_stored(a_stored_event())


def test_only_the_message_above_the_brokers_limit_is_rejected(topic, settings):
    small, large = a_stored_event(), a_stored_event(payload=b"x" * (_MAX_BYTES + 1))

    with an_event_manager(topic, **settings) as manager:
        results = manager.publish_runs([[small, large], [large, small]])
        ((after,),) = manager.publish_runs([[small]])

    assert [list(map(type, run_results)) for run_results in results] == [
        [Receipt],
        [EventRejectedError],
    ]
    assert " at offset 1 " in after.text  # nothing of the batch was stored


def test_a_missing_topic_is_not_created_if_the_brokers_forbid_it(settings):
    with (
        an_event_manager(unique("missing"), **settings) as manager,
        pytest.raises(PartitionUnavailableError, match="create the topic"),
    ):
        manager.publish_stored(a_stored_event())


def test_aggregates_keep_their_queues_while_a_broker_is_dead(cluster, topic, settings, monkeypatch):
    monkeypatch.setattr(sender_routes, "REFRESH_SECONDS", 0)
    queues = {
        jump_consistent_hash(java_hash_code(str(number)), 8): str(number) for number in range(99)
    }
    runs = [[a_stored_event(aggregate_id=queues[queue])] for queue in range(8)]
    offsets = [[] for _ in runs]

    def publish():
        results = [result for (result,) in manager.publish_runs(runs)]
        for own, result in zip(offsets, results, strict=True):
            if isinstance(result, Receipt):
                own.append(int(result.text.split()[3]))
        return list(map(type, results))

    with an_event_manager(topic, **settings) as manager:
        assert publish() == [Receipt] * 8
        cluster.brokers["broker-a"].kill()
        assert holds(lambda: cluster.live_brokers(topic) == 1, _DEADLINE)
        for _ in range(3):
            waiting = [PartitionUnavailableError] * QUEUES_PER_BROKER
            assert publish() == waiting + [Receipt] * QUEUES_PER_BROKER
        cluster.brokers["broker-a"].start()
        assert holds(lambda: publish() == [Receipt] * 8, _DEADLINE)

    assert all(own == list(range(len(own))) for own in offsets)  # each is alone in its queue
