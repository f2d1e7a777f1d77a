"""Rows that the database copies appear in the metrics like those that the relay sends."""

import datetime as dt

from pragmatic_ddd.application.outbox import OutboxRelayConfig
from pragmatic_ddd.application.outbox.relay.copying import CopyRounds
from pragmatic_ddd.ports import ClaimedMessage, Delivered, PublishPath
from pragmatic_ddd.ports.outbox_copy import Copied
from pragmatic_ddd_local import CountingMetrics
from tests.support.outbox_builders import a_message

PAID = a_message("paid")
COPIED_ROW = Delivered(
    claimed=ClaimedMessage(id=1, message=PAID, claim_token="token", deadline=0), receipt="stored"
)


class Copier:
    """Like a database, it returns the rows only if they are requested."""

    def copy(self, request):
        return Copied(
            event_types=[PAID.event_type],
            sent=[COPIED_ROW] if request.reads_messages else [],
            queues=[],
            waiting=[],
            needs_claim=False,
            is_full=False,
            next_in=None,
            last_in_line=None,
            due_for=dt.timedelta(),
        )


def copy_a_batch(metrics):
    CopyRounds(copier=Copier(), config=OutboxRelayConfig(), metrics=metrics).next()


def test_a_copied_row_counts_as_published_by_the_relay():
    metrics = CountingMetrics()

    copy_a_batch(metrics)

    assert metrics.count("published", event_type=PAID.event_type, path=PublishPath.RELAY) == 1


def test_metrics_that_define_sends_confirmed_receive_the_copied_rows():
    reported = []

    class Metrics(CountingMetrics):
        def sends_confirmed(self, confirmed, path):
            reported.append((confirmed, path))

    copy_a_batch(Metrics())

    assert reported == [([COPIED_ROW], PublishPath.RELAY)]
