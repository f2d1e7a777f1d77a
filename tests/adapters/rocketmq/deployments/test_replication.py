"""``doctor``, ``topics create`` and the sender with masters that have, or lack, a replica."""

import pytest

from pragmatic_ddd.application.topic_setup import TopicOptions
from pragmatic_ddd.errors import BrokerUnavailableError, EventPublishError, EventUnconfirmedError
from pragmatic_ddd_rocketmq.config import remoting_client
from pragmatic_ddd_rocketmq_remoting.topic_setup import create_topics
from tests.adapters.rocketmq.deployments.group import MARKS, wait_for
from tests.services import remoting
from tests.services.rocketmq import VERSION
from tests.services.rocketmq_cluster import disposable_cluster
from tests.services.rocketmq_controller import replicated_rocketmq
from tests.support.shops.rocketmq import a_stored_event, an_event_manager

pytestmark = MARKS

_FAULTY_RELEASE = "5.3.3"


def _manager(cluster):
    return an_event_manager("events", name_server=cluster.name_server.address)


def _configure(broker, setting):
    code = remoting.RequestCode.UPDATE_BROKER_CONFIG
    remoting.request(broker.server.ports[0], code, body=setting.encode())


def _error_of_send(manager):
    try:
        manager.publish_stored(a_stored_event())
    except EventPublishError as error:
        return error
    return None


def test_a_sync_master_waits_for_its_replica_only_with_the_setting_that_doctor_names(tmp_path):
    with disposable_cluster(tmp_path) as cluster, _manager(cluster) as manager:
        cluster.add_broker("broker-a", {"brokerRole": "SYNC_MASTER"})
        cluster.create_topic("events", "broker-a")
        wait_for(lambda: _error_of_send(manager) is None, "a confirmation without a replica")

        (finding,) = manager.diagnose(["events"])

        assert (finding.check, finding.severity) == ("broker", "warning")
        assert "inSyncReplicas=2" in finding.fix
        _configure(cluster.brokers["broker-a"], "inSyncReplicas=2")
        assert manager.diagnose(["events"]) == []
        assert isinstance(_error_of_send(manager), EventUnconfirmedError)
        # The broker's slaveTimeout and the send timeout both have their defaults of 3 s.
        wait_for(lambda: "no replica" in str(_error_of_send(manager)), "the broker's reason")


@pytest.mark.parametrize("version", [_FAULTY_RELEASE, VERSION])
def test_a_created_topic_accepts_events_after_a_failover(tmp_path, version):
    weak = {"allAckInSyncStateSet": "false"}
    with replicated_rocketmq(tmp_path, weak, version) as cluster, _manager(cluster) as manager:
        master = cluster.master()
        (replica,) = (broker for broker in cluster.brokers if broker is not master)

        (result,) = manager.create_topics(["events"], TopicOptions())
        cluster.wait_for_topic("events")
        unconfirmed, *others = manager.diagnose(["events"])

        assert "allAckInSyncStateSet=true" in unconfirmed.fix
        if version == _FAULTY_RELEASE:
            assert "no type, because a replica of RocketMQ 5.3.3" in result.detail
            assert [
                f"{replica.url} runs RocketMQ 5.3.3" in finding.problem for finding in others
            ] == [True]
        else:
            assert (result.detail, others) == ("queues: 8 on broker-a", [])
        for broker in cluster.brokers:
            _configure(broker, "allAckInSyncStateSet=true")
        assert manager.diagnose(["events"]) == others
        wait_for(lambda: _error_of_send(manager) is None, "a confirmation")

        master.kill()
        errors = []

        def is_confirmed():
            errors.append(_error_of_send(manager))
            return errors[-1] is None

        wait_for(is_confirmed, "the failover", 120)
        assert {type(error) for error in errors[:-1]} <= {
            BrokerUnavailableError,
            EventUnconfirmedError,
        }


def test_a_faulty_release_gets_only_the_types_that_grpc_needs(tmp_path):
    with disposable_cluster(tmp_path, _FAULTY_RELEASE) as cluster:
        cluster.add_broker("broker-a")
        client = remoting_client(_manager(cluster).config)
        types = {"events": "FIFO", "foreign": "NORMAL"}

        events, foreign = create_topics(client, types, None, TopicOptions(), uses_proxy=True)

        port, code = (
            cluster.brokers["broker-a"].server.ports[0],
            remoting.RequestCode.GET_TOPIC_CONFIG,
        )
        stored = {topic: remoting.request(port, code, {"topic": topic}).body for topic in types}
    assert b'"message.type":"FIFO"' in stored["events"]
    assert b"message.type" not in stored["foreign"]
    assert "type FIFO, which gRPC needs, but a replica of RocketMQ 5.3.3" in events.detail
    assert "no type" in foreign.detail
