"""Topics that hold events before a consumer group exists. Both adapters' tests use them."""

import datetime as dt

from pragmatic_ddd_rocketmq_remoting.client import Client
from pragmatic_ddd_rocketmq_remoting.queues import queues_of
from pragmatic_ddd_rocketmq_remoting.routes import NameServers
from tests.support.waiting import holds

_DEADLINE = dt.timedelta(minutes=4)


def queues(name_server, topic):
    return queues_of(Client(name_servers=NameServers.parse(name_server), timeout_seconds=30), topic)


def wait_until_stored(name_server, topic, count):
    found = queues(name_server, topic)
    assert holds(lambda: sum(len(queue.offsets()) for queue in found) == count, _DEADLINE)


def expire_stored_events(cluster, topic):
    """Wait until a broker with ``SHORT_RETENTION`` has deleted all events of a topic."""
    cluster.create_topic("filler", "broker-a")
    filler = queues(cluster.name_server.address, "filler")[0]
    for _ in range(2):  # the second one starts a new file
        filler.append(b"x" * 600_000, {})
    wait_until_stored(cluster.name_server.address, topic, 0)
