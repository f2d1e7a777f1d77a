"""Retries and poison message detection."""

import datetime as dt
import logging
import time
from collections.abc import Callable

import attrs
import pytest

from pragmatic_ddd.application.events import Failure
from pragmatic_ddd_rabbitmq import RabbitMqConfig
from pragmatic_ddd_rabbitmq.consumer import MessageHandler, ReturnedTooOftenError, message_handler
from pragmatic_ddd_rabbitmq.errors import NotConfirmedError, NotConnectedError, UndeliverableError
from pragmatic_ddd_rabbitmq.messages import ReceivedMessage


@attrs.define(eq=False)
class _Desk:
    """A handler that fails as often as it is told, and a place for dead letters."""

    failures: list[BaseException] = attrs.field(factory=list)
    letters: list[tuple[ReceivedMessage, BaseException, int]] = attrs.field(factory=list)
    tries: list[bool] = attrs.field(factory=list)

    def handle(self, _: ReceivedMessage, is_last: bool) -> None:  # a callback
        self.tries.append(is_last)
        if self.failures:
            raise self.failures.pop(0)

    def dead_letter(self, message: ReceivedMessage, failure: Failure) -> None:
        self.letters.append((message, failure.error, failure.attempts))


def a_handling(desk: _Desk, *, max_attempts: int = 3) -> MessageHandler:
    config = RabbitMqConfig(
        url="amqp://127.0.0.1",
        max_attempts=max_attempts,
        retry_backoff_base=dt.timedelta(seconds=10),
    )
    return message_handler(desk.handle, desk.dead_letter, config)


def a_received(*, returns: int = 0, is_first: bool = False) -> ReceivedMessage:
    return ReceivedMessage(
        queue="q",
        session=1,
        delivery_tag=1,
        is_first=is_first,
        body=b"{}",
        attributes={"id": "e-1", "subject": "order-1"},
        returns=returns,
    )


def test_what_succeeds_is_done_with() -> None:
    desk = _Desk()

    assert a_handling(desk).attempt(a_received()) is None
    assert desk.tries == [False]


def test_what_fails_rests_longer_each_time_and_then_dies() -> None:
    desk = _Desk([ValueError("one"), ValueError("two"), ValueError("three")])
    handling = a_handling(desk)
    message = a_received()

    rests = []
    for _ in range(2):
        until = handling.attempt(message)
        assert until is not None
        rests.append(until - time.monotonic())
    assert handling.attempt(message) is None

    assert 0 < rests[0] <= 10 < rests[1] <= 20
    assert desk.tries == [False, False, True]
    ((dead, error, attempts),) = desk.letters
    assert (dead, str(error), attempts) == (message, "three", 3)


@pytest.mark.parametrize(
    "error", [NotConnectedError("away"), NotConfirmedError("?"), UndeliverableError("no queue")]
)
def test_a_copy_for_later_that_is_not_sent_costs_no_try(error: Exception) -> None:
    desk = _Desk([error] * 5)
    handling = a_handling(desk, max_attempts=2)

    for _ in range(5):
        assert handling.attempt(a_received()) is not None
    assert handling.attempt(a_received()) is None
    assert desk.tries == [False] * 6
    assert not desk.letters


def test_who_names_no_aggregate_is_handled_alone() -> None:
    handling = a_handling(_Desk())

    assert handling.is_exclusive(attrs.evolve(a_received(), attributes={"id": "e-1"}))
    assert not handling.is_exclusive(a_received())
    assert handling.is_exclusive(a_received(returns=3))


def test_who_came_back_too_often_has_a_last_try() -> None:
    desk = _Desk([ValueError("again")])
    handling = a_handling(desk)
    message = a_received(returns=3)

    assert not handling.is_suspect(a_received(returns=2))
    assert handling.is_suspect(message)
    assert handling.attempt(message) is None
    assert desk.tries == [True]
    assert len(desk.letters) == 1


def test_who_comes_back_even_so_and_first_is_given_up_untried() -> None:
    desk = _Desk()

    assert a_handling(desk).attempt(a_received(returns=4, is_first=True)) is None
    assert not desk.tries
    ((_, error, _),) = desk.letters
    assert isinstance(error, ReturnedTooOftenError)
    assert "requeued 4 times" in str(error)


def test_who_came_back_with_it_has_its_try() -> None:
    desk = _Desk()

    assert a_handling(desk).attempt(a_received(returns=4, is_first=False)) is None
    assert desk.tries == [True]
    assert not desk.letters


def _breaks(_: ReceivedMessage) -> str:
    raise LookupError("no key")


def test_whatever_goes_wrong_nothing_is_lost(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    broken: Callable[[ReceivedMessage], str] = _breaks
    monkeypatch.setattr(ReceivedMessage, "key", property(broken))

    with caplog.at_level(logging.ERROR):
        assert a_handling(_Desk()).attempt(a_received()) is not None
    assert "no key" in caplog.text


def test_a_poison_message_is_dead_lettered_before_the_delivery_limit_hits_healthy_ones() -> None:
    desk = _Desk()
    handler = attrs.evolve(a_handling(desk, max_attempts=50), delivery_limit=20)

    assert not handler.is_suspect(a_received(returns=18))
    assert handler.is_suspect(a_received(returns=19))
    assert handler.attempt(a_received(returns=20, is_first=True)) is None
    assert desk.tries == []
    assert [type(error) for _, error, _ in desk.letters] == [ReturnedTooOftenError]
