"""Matching publisher confirms and returns to messages in flight."""

import math

import pytest

from pragmatic_ddd_rabbitmq import confirms as confirms_module
from pragmatic_ddd_rabbitmq.confirms import Call, Confirmation, Confirms, Publication
from pragmatic_ddd_rabbitmq.errors import NotConfirmedError, UndeliverableError
from tests.support.shops.rabbitmq import a_message


def _sent(confirms: Confirms, count: int, *, call: Call | None = None) -> list[Publication]:
    publications = [_publication(f"event-{number}") for number in range(count)]
    for publication in publications:
        confirms.sent(publication)
        (call or Call()).take(publication)
    return publications


def _publication(message_id: str) -> Publication:
    message = a_message(message_id=message_id)
    return Publication(message, message.identity)


def test_each_message_has_its_own_confirmation() -> None:
    confirms = Confirms("shop 1")
    first, second = _sent(confirms, 2)

    confirms.acked(2, False)

    assert second.result == Confirmation(2, "shop 1")
    assert first.result is None
    assert len(confirms) == 1


def test_a_multiple_confirmation_covers_all_earlier_messages() -> None:
    confirms = Confirms("shop 1")
    publications = _sent(confirms, 4)

    confirms.acked(3, True)

    answers = [publication.result for publication in publications]
    assert answers == [*(Confirmation(tag, "shop 1") for tag in (1, 2, 3)), None]


def test_a_returned_message_is_not_confirmed_though_the_broker_confirms_it() -> None:
    confirms = Confirms("shop 1")
    first, second = _sent(confirms, 2)

    confirms.returned(second.identity, "NO_ROUTE")
    confirms.acked(2, True)

    assert isinstance(first.result, Confirmation)
    assert isinstance(second.result, UndeliverableError)
    assert str(second.result) == (
        "returned, NO_ROUTE: no queue is bound to exchange 'shop-events' for routing key "
        "'shop.order.paid'; start the service that subscribes to it, or bind a queue"
    )


def test_a_return_is_forgotten_with_its_message() -> None:
    confirms = Confirms("shop 1")
    (first,) = _sent(confirms, 1)
    confirms.returned(first.identity, "NO_ROUTE")
    confirms.acked(1, False)
    again = _publication("event-0")
    confirms.sent(again)

    confirms.acked(2, False)

    assert isinstance(again.result, Confirmation)


def test_a_nack_is_not_a_confirmation() -> None:
    confirms = Confirms("shop 1")
    first, second = _sent(confirms, 2)

    confirms.nacked(2, True)

    for publication in (first, second):
        assert isinstance(publication.result, NotConfirmedError)


def test_responses_for_unknown_messages_are_ignored() -> None:
    confirms = Confirms("shop 1")

    confirms.acked(7, True)
    confirms.nacked(7, False)
    confirms.returned(a_message().identity, "NO_ROUTE")

    assert len(confirms) == 0


def test_a_retry_finds_the_publication_in_flight() -> None:
    confirms = Confirms("shop 1")
    (first,) = _sent(confirms, 1)

    assert confirms.earlier_attempt(_publication("event-0").identity) is first
    assert confirms.earlier_attempt(_publication("event-1").identity) is None
    for_one = a_message(message_id="event-0", headers={"cloudEvents_subscriber": "mail"})
    assert confirms.earlier_attempt(for_one.identity) is None


def test_a_late_confirmation_is_used_by_one_retry() -> None:
    confirms = Confirms("shop 1")
    late, in_time = _sent(confirms, 2)
    late.call = None

    confirms.acked(2, True)

    assert confirms.earlier_attempt(late.identity) is late
    assert confirms.earlier_attempt(late.identity) is None
    assert confirms.earlier_attempt(in_time.identity) is None


def test_a_late_rejection_is_discarded() -> None:
    confirms = Confirms("shop 1")
    (late,) = _sent(confirms, 1)
    late.call = None

    confirms.nacked(1, False)

    assert confirms.earlier_attempt(late.identity) is None


def test_the_retention_of_late_confirmations_is_bounded(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(confirms_module, "_MAX_LATE_CONFIRMATIONS", 2)
    confirms = Confirms("shop 1")
    publications = _sent(confirms, 3)
    for publication in publications:
        publication.call = None

    confirms.acked(3, True)

    kept = [confirms.earlier_attempt(publication.identity) for publication in publications[:2]]
    assert kept == [None, publications[1]]
    monkeypatch.setattr(confirms_module, "_LATE_SECONDS", 0.0)
    assert confirms.earlier_attempt(publications[2].identity) is None


def test_the_caller_is_woken_by_the_last_response() -> None:
    confirms = Confirms("shop 1")
    call = Call()
    publications = _sent(confirms, 3, call=call)
    call.take(publications[0])  # a second time
    assert call.missing == 3

    confirms.acked(2, True)
    assert not call.changed.is_set()
    confirms.nacked(3, False)

    assert call.changed.is_set()
    assert call.missing == 0
    call.take(publications[0])  # it has its answer
    assert call.missing == 0


def test_the_wait_is_measured_from_the_oldest_unconfirmed_message() -> None:
    confirms = Confirms("shop 1")
    assert confirms.oldest_sent_at() == math.inf
    first, second = _sent(confirms, 2)

    assert confirms.oldest_sent_at() == first.sent_at
    confirms.acked(1, False)
    assert confirms.oldest_sent_at() == second.sent_at
    confirms.acked(2, False)
    assert confirms.oldest_sent_at() == math.inf
