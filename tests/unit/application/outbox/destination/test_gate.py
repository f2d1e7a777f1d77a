"""What the gate costs and decides between the sends of a batch."""

from pragmatic_ddd.application.outbox.destination.gate import DestinationGate
from pragmatic_ddd.application.outbox.destination.identity import Destination
from pragmatic_ddd.errors import OutboxStoreError

OWN = Destination("redis:orders", "shop")


class Record:
    def __init__(self, error=None):
        self.error = error
        self.reads = 0

    def claim_destination(self, own):
        self.reads += 1
        if self.error is not None:
            raise self.error
        return own


def test_many_sends_share_one_read():
    record = Record()
    gate = DestinationGate(OWN, record)

    assert not any(gate.is_refused() for _ in range(100))
    assert record.reads == 1


def test_a_failing_database_neither_stops_a_batch_nor_delays_each_send():
    record = Record(OutboxStoreError("the database is down"))
    gate = DestinationGate(OWN, record)

    assert not any(gate.is_refused() for _ in range(100))
    assert record.reads == 1
