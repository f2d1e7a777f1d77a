"""A consumer group on the real broker, whose members run in the test's process."""

import datetime as dt
import json
import threading
from contextlib import ExitStack

from pragmatic_ddd_rocketmq.config import remoting_client
from pragmatic_ddd_rocketmq_remoting.protocol import RequestCode, decode_json
from pragmatic_ddd_rocketmq_remoting.queues import queues_of
from tests.adapters.rocketmq.stand_in import renaming_name_server
from tests.services.admin import create_topic
from tests.services.rocketmq import broker_port, name_server_port
from tests.support.shops.events import OrderPaid
from tests.support.shops.rocketmq import a_config, an_event_manager, unique
from tests.support.waiting import holds

PATIENCE = dt.timedelta(seconds=40)  # less than the lifetime of a lock


def eventually(condition):
    return holds(condition, PATIENCE)


class Handler:
    """Records the totals of its events, and blocks on some until ``resume`` is set."""

    def __init__(self, blocks_on=(), fails_on=()):
        self.fails_on = fails_on
        self.blocks_on = blocks_on
        self.begun = []
        self.handled = []
        self.resume = threading.Event()

    def handle(self, event):
        self.begun.append(event.total)
        if event.total in self.fails_on:
            raise ValueError("out of stock")
        if event.total in self.blocks_on:
            self.resume.wait(120)
        self.handled.append(event.total)


class Group(ExitStack):
    def __init__(self):
        super().__init__()
        self.name = unique("warehouse")
        self.topic = unique("events")
        self.client = remoting_client(a_config(send_msg_timeout=PATIENCE))
        self.set_queue_count(1)

    def set_queue_count(self, count):
        create_topic(self.topic, count)
        assert eventually(lambda: len(queues_of(self.client, self.topic)) == count)
        self.queues = queues_of(self.client, self.topic)

    def join(self, handler, *, topic=None, through=None, **settings):
        """Start a member. ``through`` is the address of a proxy in front of the broker."""
        if through is not None:
            real = ("127.0.0.1", name_server_port().number)
            renaming = renaming_name_server(real, broker_port().address, through)
            host, port = self.enter_context(renaming)
            settings["name_server"] = f"{host}:{port}"
        member = an_event_manager(
            topic or self.topic,
            consumer_group=self.name,
            send_msg_timeout=dt.timedelta(seconds=10),
            **settings,
        )
        member.register_subscriber("record", OrderPaid, handler.handle)
        self.enter_context(member)
        self.callback(handler.resume.set)
        return member

    def publish(self, totals, *, queue=0, topic=None, padding=0, **properties):
        target = (queues_of(self.client, topic) if topic else self.queues)[queue]
        for total in totals:
            body = json.dumps({"aggregate_id": "order-1", "total": total}) + " " * padding
            attributes = {
                "ce_specversion": "1.0",
                "ce_source": "/test",
                "ce_id": unique("event"),
                "ce_type": OrderPaid.event_type,
                "ce_subject": "order-1",
            }
            target.append(body.encode(), attributes | properties)

    def offsets(self):
        return [queue.position_of(self.name) for queue in self.queues]

    def request(self, code, body=b"", **fields):
        fields = {"consumerGroup": self.name, "topic": self.topic, **fields}
        return self.client.request(self.queues[0].broker, code, fields, body)

    def members(self):
        response = self.request(RequestCode.GET_CONSUMER_LIST_BY_GROUP)
        return [] if response.code else decode_json(response.body)["consumerIdList"]

    def lock(self, member_id):
        """Return whether a member gets the lock of the first queue."""
        response = self.request(RequestCode.LOCK_BATCH_MQ, self._lock_body(member_id))
        return bool(decode_json(response.body)["lockOKMQSet"])

    def unlock(self, member_id):
        self.request(RequestCode.UNLOCK_BATCH_MQ, self._lock_body(member_id))

    def _lock_body(self, member_id):
        queue = {"topic": self.topic, "brokerName": self.queues[0].broker.name, "queueId": 0}
        body = {"consumerGroup": self.name, "clientId": member_id, "mqSet": [queue]}
        return json.dumps(body).encode()
