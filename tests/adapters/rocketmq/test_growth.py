"""A topic that gets more queues. ``deployments`` has a busy broker, and the whole procedure."""

from contextlib import closing

import pytest

from pragmatic_ddd_rocketmq.config import remoting_client
from pragmatic_ddd_rocketmq_remoting.offsets import store_initial_offsets
from pragmatic_ddd_rocketmq_remoting.protocol import RequestCode, ResponseCode
from tests.adapters.rocketmq.pull.group import PATIENCE, Group
from tests.adapters.rocketmq.scripted import ScriptedServer, route
from tests.services.admin import create_consumer_group
from tests.support import servers
from tests.support.shops.rocketmq import a_config

pytestmark = pytest.mark.service("rocketmq")


def test_a_known_group_gets_the_first_offset_of_an_added_queue(caplog):
    caplog.set_level("INFO")
    with Group() as group:
        create_consumer_group(group.name)
        group.publish([0])
        assert (
            group.request(RequestCode.UPDATE_CONSUMER_OFFSET, queueId="0", commitOffset="1").code
            == 0
        )
        group.set_queue_count(2)
        group.publish([1, 2], queue=1)

        store_initial_offsets(group.client, group.name, [group.topic], risk="")

        assert group.offsets() == [1, 0]
    assert "has no position in the added queues, and receives at most 2 of the 2" in caplog.text


def test_a_denied_topic_does_not_keep_another_from_getting_its_offsets(caplog):
    with Group() as group:
        create_consumer_group(group.name)
        group.request(RequestCode.UPDATE_CONSUMER_OFFSET, queueId="0", commitOffset="0")
        group.set_queue_count(2)
        broker = ScriptedServer(lambda *_: {"code": ResponseCode.NO_PERMISSION})
        unknown = {"code": ResponseCode.TOPIC_NOT_EXIST}
        name_server = ScriptedServer(
            lambda fields, _: route({"b": broker}) if fields["topic"] == "denied" else unknown
        )
        group.enter_context(closing(broker))
        group.enter_context(closing(name_server))
        addresses = f"{name_server.address};{servers.rocketmq_name_server()}"
        client = remoting_client(a_config(name_server=addresses, send_msg_timeout=PATIENCE))

        store_initial_offsets(client, group.name, ["denied", group.topic], risk="")

        assert group.offsets() == [0, 0]
    assert "for topic denied" in caplog.text
