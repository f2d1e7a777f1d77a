"""Dead letters. Those of the shared reading code are in ``tests/adapters/rocketmq``."""

import datetime as dt

import pytest

from pragmatic_ddd.errors import ConfigurationError, InfrastructureError
from pragmatic_ddd_rocketmq_grpc import RocketMqGrpcDeadLetterQueue
from tests.adapters.rocketmq.letters import ids, no_progress, plant
from tests.adapters.rocketmq_grpc.test_broker_contract import GatedProxy
from tests.broker_suites.dead_letter_queues import DeadLetterQueueTests
from tests.services.rocketmq_messages import stored_messages
from tests.support import servers
from tests.support.shops.rocketmq_grpc import a_config, a_group, a_stored_event, unique
from tests.support.tcp_gate import TcpGate

pytestmark = pytest.mark.service("rocketmq-grpc")


class TestRocketMqGrpc(DeadLetterQueueTests):
    @pytest.fixture
    def broker(self, proxy):
        with TcpGate(("127.0.0.1", proxy.server.ports[0].number)) as gate:
            broker = GatedProxy(gate, invisible_time=dt.timedelta(seconds=10))
            yield broker
            broker.take_down()


def a_queue(**changes):
    settings = {"consumer_group": a_group(), "name_server": servers.rocketmq_name_server()}
    return RocketMqGrpcDeadLetterQueue(a_config(**settings | changes))


def test_without_a_name_server_the_error_names_the_setting():
    queue = a_queue(name_server=None)

    with pytest.raises(ConfigurationError, match=r"rocketmq-grpc\.name-server: required"):
        ids(queue)
    with pytest.raises(ValueError, match=r"name_server = .* is not host:port"):
        a_config(name_server="localhost")


def test_a_copy_goes_to_the_queue_of_its_aggregate_or_to_the_delay_topic(topic, events):
    queue = a_queue(delay=dt.timedelta(seconds=1))
    for aggregate in ("order-1", "order-2", "order-3", "long" * 30):
        events.publish_stored(a_stored_event(aggregate_id=aggregate))
        plant(queue, dead_letter_topic=topic, ce_subject=aggregate)
    plant(queue, dead_letter_topic=f"{queue.group}-delay", ce_subscriber="later")

    assert queue.redrive(ids(queue), no_progress) == 5

    messages = stored_messages(topic)
    assert len(messages) == 8
    assert len({(message.properties["ce_subject"], message.queue) for message in messages}) == 4
    (delayed,) = stored_messages(f"{queue.group}-delay")
    assert delayed.properties["ce_subscriber"] == "later"


def test_a_delayed_letter_stays_if_the_group_does_not_read_the_delay_topic():
    queue = a_queue()
    plant(queue, dead_letter_topic=f"{queue.group}-delay", ce_subscriber="later")

    assert queue.redrive(ids(queue), no_progress) == 0

    (letter,) = queue.read()
    assert "unless rocketmq-grpc.delay is set" in letter.problem


def test_a_failed_send_keeps_the_letter_and_its_successors(topic):
    queue = a_queue()
    for destination in (topic, unique("missing"), topic):
        plant(queue, dead_letter_topic=destination)
    before = ids(queue)

    with pytest.raises(InfrastructureError, match=r"cannot redrive .* TOPIC_NOT_FOUND"):
        queue.redrive(before, no_progress)

    assert ids(queue) == before[1:]
    assert len(stored_messages(topic)) == 1


def test_the_remoting_port_of_a_cluster_mode_proxy_replaces_the_name_server(proxy):
    queue = a_queue(
        name_server=proxy.server.ports[1].address, send_timeout=dt.timedelta(seconds=20)
    )
    plant(queue)
    plant(queue)

    assert queue.discard(["broker-a-0-0"], no_progress) == 1

    assert ids(queue) == ["broker-a-0-1"]
    assert ids(a_queue(name_server=queue.config.name_server, consumer_group=unique("new"))) == []


def test_tls_verifies_the_name_servers_certificate():
    with pytest.raises(InfrastructureError, match="CERTIFICATE_VERIFY_FAILED"):
        ids(a_queue(tls=True, send_timeout=dt.timedelta(seconds=20)))
