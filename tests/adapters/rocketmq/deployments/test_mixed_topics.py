"""``topics create`` for a gRPC client, with an existing topic of the type MIXED."""

from pragmatic_ddd.application.topic_setup import TopicOptions
from pragmatic_ddd_rocketmq.config import remoting_client
from pragmatic_ddd_rocketmq_remoting.topic_setup import create_topics
from tests.adapters.rocketmq.deployments.group import MARKS
from tests.services.admin import MessageType
from tests.services.rocketmq_cluster import disposable_cluster
from tests.support.shops.rocketmq import a_config

pytestmark = MARKS


def test_a_mixed_topic_is_accepted_for_every_type(tmp_path):
    with disposable_cluster(tmp_path) as cluster:
        cluster.add_broker("broker-a", {"enableMixedMessageType": "true"})
        cluster.create_topic("events", "broker-a", message_type=MessageType.MIXED)
        client = remoting_client(a_config(name_server=cluster.name_server.address))

        for kind in ("FIFO", "NORMAL", "DELAY"):
            types = {"events": kind}
            (result,) = create_topics(client, types, None, TopicOptions(), uses_proxy=True)

            assert result.status == "exists", result.detail
