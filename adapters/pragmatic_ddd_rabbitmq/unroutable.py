"""The setting ``rabbitmq.unroutable``: the result of an event that no queue is bound for."""

import attrs

from pragmatic_ddd._misuse import MisuseLog
from pragmatic_ddd.application.metrics import report_discarded
from pragmatic_ddd.errors import EventPublishError
from pragmatic_ddd.ports.events import Receipt
from pragmatic_ddd.ports.metrics import IEventMetrics
from pragmatic_ddd_rabbitmq.config import DISCARD
from pragmatic_ddd_rabbitmq.errors import UnroutableError
from pragmatic_ddd_rabbitmq.messages import OutgoingMessage

_misuse = MisuseLog(__name__)


@attrs.define(eq=False, kw_only=True)
class UnroutableEvents:
    """Fails or discards unroutable events. Thread-safe.

    Attributes:
        policy: The value of ``rabbitmq.unroutable``.
        metrics: Counts the discarded events.
    """

    policy: str
    metrics: IEventMetrics
    _misuse: MisuseLog = attrs.field(factory=_misuse.scoped, init=False, repr=False)

    def result(
        self, message: OutgoingMessage, error: UnroutableError
    ) -> Receipt | EventPublishError:
        """Return a receipt if the event is discarded, and otherwise the error to report."""
        if self.policy != DISCARD:
            reason = f"{error}, or set rabbitmq.unroutable = {DISCARD} if it needs no subscriber"
            failure = EventPublishError(message.message_id, message.exchange, reason)
            failure.__cause__ = error
            return failure
        event_type = message.routing_key
        report_discarded(self.metrics, event_type)
        self._misuse.once("unroutable-discarded", event_type).warn(
            "discarding %s events, because no queue is bound to exchange %s for them "
            "(rabbitmq.unroutable = discard); this is logged once per type",
            event_type,
            message.exchange,
        )
        return Receipt(
            f"discarded: no queue is bound to exchange {message.exchange} for routing key "
            f"{event_type}"
        )
