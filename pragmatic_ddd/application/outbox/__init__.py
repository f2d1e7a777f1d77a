"""The transactional outbox engine: stores events with their transaction, then publishes them.

A stored message reaches the broker on one of two paths. Both must hold the claim on its row
before they send it::

    unit_of_work, encoding       insert events as outbox rows, in the caller's transaction
    eager/                       sends messages right after their commit
        publisher                worker threads send; a coordinator thread records the results
        queue, lanes             the bounded in-memory queue, with one lane per aggregate
    relay/                       sends messages left by a crash, an outage or a full queue
        loop                     starts, stops and schedules the rounds
        batches                  one round: claim a batch, send it, record the results
        collaborators            what an ``Application`` adds to its relay
        heartbeat                liveness and readiness
        maintenance              retention, rescheduling of blocked rows, backlog metrics
    confirmation                 with change data capture: marks what the connector has sent
    sending/                     used by both paths
        ordered                  sends each aggregate's messages in order
        failure_classification   treats a failed send as an outage, a retry or a dead letter
        results                  collects results and writes them to the store in bulk
        slow_sends, timeouts     keep one slow call from stalling the other aggregates
"""

from pragmatic_ddd import _moved_modules
from pragmatic_ddd.application.outbox.config import EagerPoolConfig, OutboxRelayConfig
from pragmatic_ddd.application.outbox.confirmation import ConfirmationLoop
from pragmatic_ddd.application.outbox.eager.publisher import EagerOutboxPublisher
from pragmatic_ddd.application.outbox.encoding import EventEncoding
from pragmatic_ddd.application.outbox.relay.batches import RelayRound
from pragmatic_ddd.application.outbox.relay.loop import OutboxRelay
from pragmatic_ddd.application.outbox.sending.failure_classification import BrokerHealth
from pragmatic_ddd.application.outbox.unit_of_work import OutboxRecorder, OutboxUnitOfWork

__all__ = [
    "BrokerHealth",
    "ConfirmationLoop",
    "EagerOutboxPublisher",
    "EagerPoolConfig",
    "EventEncoding",
    "OutboxRecorder",
    "OutboxRelay",
    "OutboxRelayConfig",
    "OutboxUnitOfWork",
    "RelayRound",
]


_moved_modules.register(
    __name__,
    {
        "delivery": "sending",
        "delivery.failure_classification": "sending.failure_classification",
        "health": "sending.failure_classification",
        "recorder": "unit_of_work",
        "relay_round": "relay.batches",
    },
)
