"""Messages that are abandoned while their lane is being sent."""

from pragmatic_ddd.application.outbox.eager.queue import EagerQueue
from pragmatic_ddd.application.outbox.sending.results import BatchResults
from pragmatic_ddd.ports import ClaimedMessage, StoredMessage
from tests.support.outbox_builders import a_message


def claimed_row(row):
    message = a_message(f"m{row}")
    claim = ClaimedMessage(id=row, message=message, claim_token="token", deadline=30)
    return StoredMessage(id=row, message=message, claim=claim)


def test_a_message_behind_a_send_in_flight_is_abandoned_only_once():
    queue = EagerQueue(10)
    successor = claimed_row(2)
    queue.put([claimed_row(1)], token=None, give_up_at=30)
    lane, in_flight = queue.next_run()
    queue.put([successor], token=None, give_up_at=30)

    assert queue.abandon_all() == [successor]

    results = BatchResults()
    results.untried += in_flight
    queue.finish(lane, results)
    [finished] = queue.take_finished(wait=False)
    assert queue.advance(finished) == []
