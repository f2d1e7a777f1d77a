"""Decides the result of a message that no queue is bound for: an event is discarded."""

import attrs

from pragmatic_ddd._loggers import get_logger
from pragmatic_ddd.application.metrics import report_discarded
from pragmatic_ddd.application.payloads import body_of
from pragmatic_ddd.domain import Job
from pragmatic_ddd.errors import PragmaticError
from pragmatic_ddd.ports.events import Receipt
from pragmatic_ddd.ports.message_headers import STORED_FOR
from pragmatic_ddd.ports.metrics import IEventMetrics
from pragmatic_ddd.ports.outbox_message import OutboxMessage
from pragmatic_ddd.ports.serialization import IEventSerializer
from pragmatic_ddd.ports.timers import TICK_AGGREGATE_TYPE

_logger = get_logger(__name__)


@attrs.define(eq=False)
class UnroutableEvents:
    """Tells commands from events, and counts the discarded events. Thread-safe."""

    _is_job: dict[str, bool] = attrs.field(factory=dict, init=False)
    _logged: set[str] = attrs.field(factory=set, init=False)

    def may_be_command(self, message: OutboxMessage, serializer: IEventSerializer) -> bool:
        """Return whether a message is a job, which must wait for the service that runs it."""
        name = message.event_type
        if name not in self._is_job:
            try:
                event = serializer.deserialize(
                    body_of(message), event_type=name, event_version=message.event_version
                )
            except PragmaticError:  # a newer release wrote it
                # A saga's command has a row like an event's, so an application leaves it to a
                # sender that knows its class.
                is_of_application = STORED_FOR in message.headers
                return is_of_application or message.aggregate_type in (name, TICK_AGGREGATE_TYPE)
            self._is_job[name] = isinstance(event, Job)
        return self._is_job[name]

    def discard(self, event_type: str, exchange: str, metrics: IEventMetrics) -> Receipt:
        """Return the receipt of a discarded event."""
        report_discarded(metrics, event_type)
        if event_type not in self._logged:
            self._logged.add(event_type)
            _logger.info(
                "no queue is bound to exchange %s for %s, so RabbitMQ discards these events; "
                "this is logged once per type",
                exchange,
                event_type,
            )
        return Receipt(
            f"discarded: no queue is bound to exchange {exchange} for routing key {event_type}"
        )
