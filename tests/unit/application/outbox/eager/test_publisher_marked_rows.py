"""A delivery store can mark a row as sent, although the send then fails."""

import datetime as dt

import pytest

from pragmatic_ddd.application.outbox import EagerOutboxPublisher, OutboxRelayConfig
from pragmatic_ddd.errors import BrokerUnavailableError
from pragmatic_ddd.ports import Delivered, OutboxStatus
from pragmatic_ddd.ports.outbox_claim import STORED_RECEIPT, current_claims
from pragmatic_ddd.testing.faults import ScriptedPublisher
from pragmatic_ddd_local import CountingMetrics, InMemoryOutboxStore
from tests.support.outbox_builders import a_message

PAID = a_message("paid")


@pytest.mark.parametrize("is_committed", [True, False])
def test_after_a_lost_response_the_row_decides_whether_the_message_was_published(is_committed):
    store = InMemoryOutboxStore()

    def lose_the_response(message, _confirm):
        claim = current_claims.get()[message.message_id]
        claim.may_be_marked = True
        if is_committed:
            store.mark_sent([Delivered(claimed=claim.claimed, receipt=STORED_RECEIPT)])
        raise BrokerUnavailableError(message.message_id, "deliveries", "the connection was lost")

    publisher = ScriptedPublisher()
    publisher.next(lose_the_response)
    metrics = CountingMetrics()
    config = OutboxRelayConfig(grace=dt.timedelta(hours=1))

    with EagerOutboxPublisher(
        store=store, publisher=publisher, config=config, metrics=metrics
    ) as eager:
        reservation = eager.reserve(1)
        eager.announce(store.store([PAID], reservation=reservation), reservation)
        assert eager.wait_until_idle(dt.timedelta(seconds=30))

    assert (store.find("paid").status is OutboxStatus.SENT) is is_committed
    assert metrics.count("published") == int(is_committed)
    assert metrics.count("lease_lost") == 0
    assert eager.health.is_unavailable is not is_committed
