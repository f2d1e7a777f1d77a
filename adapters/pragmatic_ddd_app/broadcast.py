"""The messenger of an application, which exists before its event manager does."""

import attrs

from pragmatic_ddd.application.arguments import offers
from pragmatic_ddd.application.broadcast import BrokerBroadcastMessenger
from pragmatic_ddd.application.message_context import inherited_headers
from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd.ports import (
    AggregateMessageEnvelope,
    IBroadcastMessenger,
    ITopicPublisher,
    Receipt,
)
from pragmatic_ddd_app.lifecycle import Lifecycle
from pragmatic_ddd_sqlalchemy.connections.event_loops import running_loop


@attrs.define(eq=False)
class ApplicationMessenger:
    """Sends through the event manager of the latest start; see ``IBroadcastMessenger``.

    Attributes:
        replacement: Set by the pytest plugin, to record the messages instead.
    """

    lifecycle: Lifecycle
    replacement: IBroadcastMessenger | None = None

    def send(self, topic: str, envelope: AggregateMessageEnvelope) -> Receipt:
        envelope = attrs.evolve(envelope, headers={**inherited_headers(), **envelope.headers})
        return (self.replacement or self._broker_messenger()).send(topic, envelope)

    def _broker_messenger(self) -> IBroadcastMessenger:
        if running_loop() is not None:
            raise RuntimeError(
                "a broadcast would block the event loop: send it from a plain def subscriber, or "
                "with asyncio.to_thread()"
            )
        if (runtime := self.lifecycle.runtime) is None:
            raise RuntimeError("the application is not running: broadcast inside `with app:`")
        if not offers(runtime.manager, ITopicPublisher):
            problem = "broadcasts need a broker: pass broker=, or in tests use outbox_tester"
            raise ConfigurationError([problem])
        return BrokerBroadcastMessenger(runtime.manager)
