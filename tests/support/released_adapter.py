"""The example of a broker adapter from 1.0.0rc1, which users have copied. Do not update it.

An in-process queue stands for the broker's client.
"""

import datetime as dt
import functools
import logging
import queue
import tempfile
from collections.abc import Sequence
from pathlib import Path

import sqlalchemy as sa

from pragmatic_ddd.application.configuration import MappingConfigurationSource
from pragmatic_ddd.application.consumer import ConsumerEngine, MessageProcessor
from pragmatic_ddd.application.events import (
    Addressee,
    BrokerEventManager,
    ConfigurableTopicResolver,
    Failure,
    Redeliveries,
    attributes_of,
    received_event,
)
from pragmatic_ddd.application.health import ComponentHealth
from pragmatic_ddd.ports import Durability, OutboxMessage, Receipt
from pragmatic_ddd.ports.consumer import ILanes, InboundMessage
from pragmatic_ddd_app import Application, Job, Router, enqueue

Raw = tuple[dict[str, str], bytes]  # CloudEvents attributes, and the body
broker: queue.Queue[Raw] = queue.Queue()
dead_letters: list[Raw] = []


class QueueSource:
    """An ``IMessageSource``. Messages with the same ``lane`` are handled in order.

    Raise ``SourceUnavailableError`` while the broker is unreachable. When the broker takes messages
    back, as in a rebalance, call ``lanes.revoke`` from ``receive``. To support other systems'
    message formats, also set ``InboundMessage.as_foreign``.
    """

    name = "queue consumer"

    def open(self, lanes: ILanes[Raw]) -> None:
        self.lanes = lanes

    def receive(self) -> None:
        lanes = self.lanes
        if not lanes.wait_until(lambda: lanes.is_open and lanes.size("queue") < 100, 0.5):
            return
        try:
            raw = broker.get(timeout=0.1)
        except queue.Empty:
            return
        attributes, body = raw
        message = InboundMessage(
            raw=raw,
            key=attributes["id"],
            lane="queue",
            description=f"message {attributes['id']}",
            event_type=attributes["type"],
            read=functools.partial(received_event, attributes, body, where=attributes["id"]),
        )
        lanes.add([message])

    def holds(self, message: InboundMessage[Raw]) -> bool:
        return True  # a real broker can take a message back

    def acknowledge(self, messages: Sequence[InboundMessage[Raw]]) -> None: ...

    def release(self, messages: Sequence[InboundMessage[Raw]]) -> None:
        print(len(messages), "left")  # a real broker redelivers them, before any later ones

    def dead_letter(self, message: InboundMessage[Raw], failure: Failure) -> None:
        dead_letters.append(message.raw)

    def wake(self) -> None: ...

    def close(self) -> None: ...


class QueueEventManager(BrokerEventManager):
    """Sends to the queue, and runs the source in a ``ConsumerEngine``.

    ``_send`` reports a failure with ``EventPublishError``, or ``BrokerUnavailableError`` during an
    outage. To support the commands ``doctor`` and ``dead-letters``, implement the optional members
    in ``pragmatic_ddd.application.capabilities``. The latter also needs ``config.consumer_group``.
    """

    config_prefix = "queue"
    engine: ConsumerEngine[Raw] | None = None

    @property
    def longest_call(self) -> dt.timedelta:  # of one send; the outbox reads it once
        return dt.timedelta(seconds=1)

    @property
    def side_by_side(self) -> int:  # the number of concurrent sends
        return 1

    @property
    def durability(self) -> Durability:
        return Durability(
            name="memory",
            sent_means="The event is in the queue.",
            survives_process_crash=False,
            survives_power_loss=False,
            survives_node_loss=False,
        )

    @property
    def _consumer_group(self) -> str:
        return "warehouse"

    def _checked_topic(self, topic: str) -> str:  # raise ValueError for an invalid name
        return topic

    def _send(self, message: OutboxMessage, topic: str, addressee: Addressee) -> Receipt:
        broker.put((attributes_of(message, addressee), message.payload))
        return Receipt("queued")  # only after the broker's confirmation

    def _connect(self, consumed_topics: Sequence[str]) -> None:
        if consumed_topics:
            processor = MessageProcessor(
                consumption=self._consumption(self._consumer_group),
                redeliveries=Redeliveries(max_attempts=16),
                logger=logging.getLogger(__name__),
            )
            self.engine = ConsumerEngine(sources=[QueueSource()], processor=processor)
            self.engine.start()

    def _disconnect(self) -> None:
        if self.engine is not None:
            self.engine.close(within=dt.timedelta(seconds=10))

    def check_health(self) -> ComponentHealth:  # optional
        return self.engine.check_health() if self.engine else ComponentHealth.ready()


class PackOrder(Job, name="shop.pack-order"):
    order_id: str


router = Router()


@router.subscriber("packing")
def pack(job: PackOrder) -> None:
    print("packing", job.order_id)


def main(folder: Path) -> None:
    topics = ConfigurableTopicResolver(MappingConfigurationSource({"event.topic.default": "shop"}))
    engine = sa.create_engine(f"sqlite:///{folder}/shop.db")
    metadata = sa.MetaData()
    app = Application.service(
        "warehouse",
        engine,
        metadata=metadata,
        event_manager=lambda serializer: QueueEventManager(serializer, topics),
        routers=[router],
    )
    metadata.create_all(engine)

    with app:
        with app.session() as session, session.begin():
            enqueue(session, PackOrder(order_id="order-1"))
        app.wait_until_handled(
            app.committed_events(session), "packing", timeout=dt.timedelta(seconds=45)
        )
    engine.dispose()


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        main(Path(temporary))
