"""Metrics that define ``sends_confirmed`` receive the confirmed messages."""

from pragmatic_ddd.application.outbox import OutboxRelay
from pragmatic_ddd.ports import PublishPath
from pragmatic_ddd.testing.faults import ScriptedPublisher, fails
from pragmatic_ddd_local import CountingMetrics, InMemoryOutboxStore
from tests.support.outbox_builders import a_message


def test_only_the_messages_that_were_marked_as_sent_are_reported():
    reported = []

    class Metrics(CountingMetrics):
        def sends_confirmed(self, confirmed, path):
            reported.extend((sent.claimed.message.message_id, path) for sent in confirmed)

    store = InMemoryOutboxStore()
    for name in ("confirmed", "failed"):
        store.store([a_message(name, of=name)])
    publisher = ScriptedPublisher()
    publisher.on("failed", fails())

    OutboxRelay(store=store, publisher=publisher, metrics=Metrics()).run_once()

    assert reported == [("confirmed", PublishPath.RELAY)]
