"""RocketMQ over its remoting protocol.

An ``Application`` publishes with the default, built-in sender. The hand-wired event manager
publishes through rocketmq-client-python. ``ROCKETMQ_SENDER`` selects one sender for both.
"""

import os
from types import MappingProxyType

import attrs

from pragmatic_ddd.ports import IEventManager, IEventMetrics, IEventSerializer
from pragmatic_ddd_rocketmq import RocketMqConfig, RocketMqEventManager
from tests.services.admin import create_topic
from tests.support import servers
from tests.support.brokers.broker import Broker, Lane
from tests.support.brokers.topics import only

_LIBRARY = servers.rocketmq_library()
_SENDER = os.environ.get("ROCKETMQ_SENDER")

NATIVE_SENDER = MappingProxyType(
    {"rocketmq.sender": "native"} | ({"rocketmq.library": str(_LIBRARY)} if _LIBRARY else {})
)


class RocketMq(Broker):
    name = "rocketmq"
    services = ("rocketmq",)
    victim = "rocketmq-broker"
    url = f"rocketmq://{servers.rocketmq_name_server()}"
    manager = RocketMqEventManager
    config = RocketMqConfig
    address = MappingProxyType({"rocketmq.name-server": servers.rocketmq_name_server()})
    settings = NATIVE_SENDER if _SENDER == "native" else MappingProxyType({})
    one_attempt = MappingProxyType({"rocketmq.max-reconsume-times": 0})
    takeover_seconds = 150  # the broker drops a silent member after two minutes

    def create_topic(self, topic: str) -> None:
        create_topic(topic, queues=8)

    def events(
        self, lane: Lane, serializer: IEventSerializer, metrics: IEventMetrics
    ) -> IEventManager:
        config = RocketMqConfig(
            name_server=servers.rocketmq_name_server(),
            sender=_SENDER or "native",
            consumer_group=lane.group,
        )
        if config.sender == "native":
            library = None if _LIBRARY is None else str(_LIBRARY)
            config = attrs.evolve(config, library=library, log_folder=lane.folder)
        return RocketMqEventManager(config, serializer, only(lane.topic), metrics=metrics)


BROKER = RocketMq()
