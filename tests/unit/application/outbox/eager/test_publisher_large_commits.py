"""A large commit that stays with the eager publisher takes turns with other commits."""

import datetime as dt
import threading

from pragmatic_ddd.application.outbox import (
    EagerOutboxPublisher,
    EagerPoolConfig,
    OutboxRelayConfig,
)
from pragmatic_ddd.application.outbox.eager.publisher import EagerCollaborators
from pragmatic_ddd.testing.faults import ScriptedPublisher, waits_for
from pragmatic_ddd_local import InMemoryOutboxStore
from tests.support.outbox_builders import a_message

HOUR = dt.timedelta(hours=1)


def commit(eager, *order_ids):
    messages = [a_message(order_id, of=order_id) for order_id in order_ids]
    reservation = eager.reserve(len(messages))
    eager.announce(eager.store.store(messages, reservation=reservation), reservation)


def test_a_small_commit_does_not_wait_for_the_end_of_an_earlier_large_one():
    is_queued = threading.Event()
    publisher = ScriptedPublisher()
    publisher.next(waits_for(is_queued))

    with EagerOutboxPublisher(
        store=InMemoryOutboxStore(),
        publisher=publisher,
        # No send may become overdue, because that would start a second worker.
        config=OutboxRelayConfig(grace=HOUR, send_timeout=HOUR),
        pool=EagerPoolConfig(workers=1),
        _collaborators=EagerCollaborators(large_commit_size=4),
    ) as eager:
        commit(eager, "large-1", "large-2", "large-3", "large-4")
        commit(eager, "small")
        is_queued.set()
        assert eager.wait_until_idle(dt.timedelta(seconds=30))

    assert "small" in publisher.delivered_ids()[:3]
