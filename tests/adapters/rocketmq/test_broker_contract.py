"""The contracts of event managers over RocketMQ's remoting protocol, behind gates of each test's.

producer, consumer ──▶ TcpGate ──▶ name server, which names the other gate in place of the broker
                   └─▶ TcpGate ──▶ broker
"""

import datetime as dt
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import ClassVar

import attrs
import pytest

from pragmatic_ddd import DomainEvent
from pragmatic_ddd.application.configuration import MappingConfigurationSource
from pragmatic_ddd.application.events import ConfigurableTopicResolver
from pragmatic_ddd.errors import EventPublishError, EventUnconfirmedError
from pragmatic_ddd.ports import IEventMetrics, OutboxMessage
from pragmatic_ddd.testing.broker import (
    BrokerContract,
    BrokerEngineContract,
    BrokerMessage,
    ContractOutbox,
)
from pragmatic_ddd.testing.event_manager import EventManagerContract
from pragmatic_ddd_rocketmq import RocketMqEventManager
from pragmatic_ddd_rocketmq.messages import MAX_BODY_BYTES
from pragmatic_ddd_rocketmq.producer import NativeProducer
from pragmatic_ddd_rocketmq_remoting import validation
from pragmatic_ddd_rocketmq_remoting.events import PREFIX
from tests.adapters.rocketmq.stand_in import renaming_name_server
from tests.broker_suites.broker_parts import contract_encoding, contract_outbox, contract_serializer
from tests.services.admin import create_topic
from tests.services.rocketmq import broker_port
from tests.services.rocketmq_messages import StoredMessage, stored_messages
from tests.support import servers
from tests.support.shops.rocketmq import a_config, a_library, a_message, name_servers, unique
from tests.support.shops.rocketmq import warm_up as warmed_up
from tests.support.tcp_gate import TcpGate

_ATTEMPTS = 3
_DELAY = dt.timedelta(seconds=1)
_DELAY_LEVEL = 1  # of the broker's: 1 s
_PAUSE = dt.timedelta(milliseconds=100)
_QUEUES = 4


class WarmedUp(RocketMqEventManager):
    """An event manager whose start includes its first send, which may fail on a busy machine.

    Attributes:
        warm_up: Sends it.
    """

    warm_up: Callable[[NativeProducer], None]

    def start(self) -> None:
        super().start()
        if self._producer is not None:
            self.warm_up(self._producer)


def _as_any_client_reads_it(message: StoredMessage) -> BrokerMessage:
    attributes = {
        name.removeprefix(PREFIX): value
        for name, value in message.properties.items()
        if name.startswith(PREFIX)
    }
    return BrokerMessage(attributes=attributes, body=message.body)


@attrs.define(eq=False)
class GatedBroker:
    """A name server and a broker behind gates; implements ``IBrokerUnderTest``."""

    names: TcpGate
    gate: TcpGate
    attempts: int
    sender: str
    topic: str = attrs.field(factory=lambda: unique("contract"), init=False)
    group: str = attrs.field(factory=lambda: unique("contract"), init=False)
    _made_groups: set[str] = attrs.field(factory=set, init=False)
    _managers: list[RocketMqEventManager] = attrs.field(factory=list, init=False)
    _is_unavailable: bool = attrs.field(default=False, init=False)

    def __attrs_post_init__(self) -> None:
        create_topic(self.topic, _QUEUES)

    def manager(
        self,
        *,
        topic: str | None = None,
        group: str | None = None,
        metrics: IEventMetrics | None = None,
    ) -> RocketMqEventManager:
        config = a_config(
            name_server=f"127.0.0.1:{self.names.port}",
            sender=self.sender,
            consumer_group=self._made(group or self.group),
            send_msg_timeout=dt.timedelta(seconds=2),
            max_reconsume_times=self.attempts - 1,
            reconsume_backoff_base=_PAUSE,
            reconsume_backoff_cap=_PAUSE,
            default_delay_level=_DELAY_LEVEL,
            shutdown_timeout=dt.timedelta(seconds=2),
        )
        topics = {"event.topic.default": self.topic if topic is None else topic}
        manager = WarmedUp(
            config,
            contract_serializer(),
            ConfigurableTopicResolver(MappingConfigurationSource(topics)),
        )
        manager.warm_up = self._warm_up
        if metrics is not None:
            manager.metrics = metrics
        self._managers.append(manager)
        return manager

    def messages(self, topic: str | None = None) -> Sequence[BrokerMessage]:
        return [
            _as_any_client_reads_it(message) for message in stored_messages(topic or self.topic)
        ]

    def dead_letters(self) -> Sequence[BrokerMessage]:
        return self.messages(f"{self.group}-dead-letter")

    def send_foreign(self, body: bytes, attributes: Mapping[str, str]) -> None:
        producer = NativeProducer(
            library=a_library(),
            name_servers=name_servers(),
            group=unique("stranger"),
            send_timeout=dt.timedelta(seconds=3),
        )
        producer.start()
        try:
            warmed_up(producer, self.topic)
            producer.send(
                a_message(
                    topic=self.topic,
                    body=body,
                    sharding_key="p-1",
                    properties={PREFIX + name: value for name, value in attributes.items()},
                )
            )
        finally:
            producer.close(within=dt.timedelta(seconds=3))

    @contextmanager
    def outage(self) -> Iterator[None]:
        self._is_unavailable = True
        try:
            with self.names.shut(), self.gate.shut():
                yield
        finally:
            self._is_unavailable = False

    @contextmanager
    def silence(self) -> Iterator[None]:
        with self.names.silent(), self.gate.silent():
            yield

    def take_down(self) -> None:
        for manager in self._managers:
            manager.shutdown()

    def _made(self, group: str) -> str:
        if group not in self._made_groups:
            create_topic(f"{group}-dead-letter", 1)
            self._made_groups.add(group)
        return group

    def _warm_up(self, producer: NativeProducer) -> None:
        if not self._is_unavailable:
            warmed_up(producer, self.topic)


@contextmanager
def gated_broker(attempts: int = _ATTEMPTS, sender: str = "builtin") -> Iterator[GatedBroker]:
    host, _, port = servers.rocketmq_name_server().partition(":")
    real = broker_port()
    with ExitStack() as stack:
        gate = stack.enter_context(TcpGate(("127.0.0.1", real.number)))
        renaming = stack.enter_context(
            renaming_name_server((host, int(port)), real.address, f"127.0.0.1:{gate.port}")
        )
        broker = GatedBroker(stack.enter_context(TcpGate(renaming)), gate, attempts, sender)
        yield broker
        broker.take_down()


@pytest.mark.service("rocketmq")
class TestRocketMq(EventManagerContract, BrokerContract, BrokerEngineContract):
    """With the built-in sender. ``test_native_contract`` binds the native one."""

    patience: ClassVar[dt.timedelta] = dt.timedelta(seconds=90)
    attempts: ClassVar[int] = _ATTEMPTS
    delay: ClassVar[dt.timedelta | None] = _DELAY
    largest_body_bytes: ClassVar[int | None] = MAX_BODY_BYTES
    misnamed_topic: ClassVar[str | None] = "shop.events"
    error_of_unauthorised: ClassVar[type[EventPublishError]] = EventUnconfirmedError
    keeps_for_new_groups: ClassVar[bool] = False

    @pytest.fixture
    def broker(self) -> Iterator[GatedBroker]:
        with gated_broker() as broker:
            yield broker

    @pytest.fixture
    def unauthorised(
        self, broker: GatedBroker, monkeypatch: pytest.MonkeyPatch
    ) -> Iterator[RocketMqEventManager]:
        """One that is answered NO_PERMISSION, by a broker that keeps no accounts."""
        topic = "SELF_TEST_TOPIC"  # the broker's own, to which no client may write
        monkeypatch.setattr(validation, "_SYSTEM_TOPICS", ())  # so that it gets there
        yield broker.manager(topic=topic)
        validation.checked_topic.cache_clear()
        assert not broker.messages(topic)

    @pytest.fixture
    def stored(self) -> Callable[[DomainEvent], OutboxMessage]:
        return contract_encoding()

    @pytest.fixture
    def outbox(self, tmp_path: Path) -> Iterator[ContractOutbox]:
        with contract_outbox(tmp_path) as outbox:
            yield outbox
