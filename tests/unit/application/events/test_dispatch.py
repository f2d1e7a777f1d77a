import asyncio
import threading
from collections.abc import Callable

import pytest

from pragmatic_ddd.application.events import Dispatcher, Outcome, SubscriberRegistry
from pragmatic_ddd.application.events.dispatch import cause, summary
from pragmatic_ddd.domain import DomainEvent
from pragmatic_ddd.errors import SubscriptionError
from pragmatic_ddd_local import CountingMetrics


class OrderPaid(DomainEvent, name="shop.order.paid"):
    total: int = 0


class Desk:
    """A dispatcher whose subscribers note that they were called."""

    def __init__(self) -> None:
        self.metrics = CountingMetrics()
        self.registry = SubscriberRegistry()
        self.dispatcher = Dispatcher(self.registry, self.metrics)
        self.called: list[str] = []

    def add(
        self,
        code: str,
        *depends_on: str,
        fails: Exception | None = None,
        condition: Callable[[OrderPaid], bool] | None = None,
    ) -> None:
        def handle(_: OrderPaid) -> None:
            self.called.append(code)
            if fails is not None:
                raise fails

        self.registry.register_subscriber(
            code, OrderPaid, handle, depends_on=depends_on, condition=condition
        )

    def outcomes(self, total: int = 0) -> dict[str, Outcome]:
        found = self.dispatcher.dispatch(OrderPaid(aggregate_id="1", total=total))
        return {result.subscriber.code: result.outcome for result in found}


@pytest.fixture
def desk() -> Desk:
    return Desk()


def test_predecessors_are_called_first(desk: Desk) -> None:
    desk.add("d", "c", "a")
    desk.add("c", "b")
    desk.add("a")
    desk.add("b", "a")

    assert set(desk.outcomes().values()) == {Outcome.SUCCEEDED}
    assert desk.called == ["a", "b", "c", "d"]


def test_a_failure_blocks_all_dependent_subscribers(desk: Desk) -> None:
    desk.add("a", fails=LookupError("gone"))
    desk.add("b", "a")
    desk.add("c", "b", "x")
    desk.add("x")
    desk.add("y", "x")

    assert desk.outcomes() == {
        "a": Outcome.FAILED,
        "b": Outcome.HELD_BACK,
        "c": Outcome.HELD_BACK,
        "x": Outcome.SUCCEEDED,
        "y": Outcome.SUCCEEDED,
    }
    assert desk.called == ["a", "x", "y"]


def test_a_subscriber_skipped_by_its_condition_does_not_block_dependents(desk: Desk) -> None:
    desk.add("large", condition=lambda event: event.total > 100)
    desk.add("after", "large")

    assert desk.outcomes(5) == {"large": Outcome.NOT_WANTED, "after": Outcome.SUCCEEDED}
    assert desk.outcomes(500) == {"large": Outcome.SUCCEEDED, "after": Outcome.SUCCEEDED}
    assert desk.called == ["after", "large", "after"]


def test_a_condition_that_raises_is_a_failure(desk: Desk) -> None:
    def broken(_: OrderPaid) -> bool:
        raise ZeroDivisionError

    desk.add("a", condition=broken)

    assert desk.outcomes() == {"a": Outcome.FAILED}
    assert desk.called == []


def test_an_event_without_subscribers_has_no_outcomes(desk: Desk) -> None:
    assert desk.outcomes() == {}


def test_dispatch_to_one_subscriber_includes_its_dependents_unless_only_this(desk: Desk) -> None:
    desk.add("a")
    desk.add("b")
    desk.add("c", "a", "b")
    event = OrderPaid(aggregate_id="1")

    desk.dispatcher.dispatch(event, subscriber="b")
    assert desk.called == ["b", "c"]

    desk.called.clear()
    desk.dispatcher.dispatch(event, subscriber="b", only_this=True)
    assert desk.called == ["b"]

    with pytest.raises(SubscriptionError):
        desk.dispatcher.dispatch(event, subscriber="nobody")


def test_each_call_is_counted(desk: Desk) -> None:
    desk.add("a", fails=LookupError("gone"))
    desk.add("b", "a")
    desk.add("c")
    desk.add("d", condition=lambda _: False)
    event = OrderPaid(aggregate_id="1")

    desk.dispatcher.dispatch(event)
    desk.dispatcher.dispatch(event, final=False)

    count = desk.metrics.count
    assert count("consumed", subscriber="c") == count("consumed") == 2
    assert count("consume_failed", subscriber="a", final=True) == 1
    assert count("consume_failed", subscriber="a", final=False) == 1
    assert count("consume_failed") == 2


def test_a_handler_that_returns_an_awaitable_fails(desk: Desk) -> None:
    async def work() -> None: ...

    def future(_: OrderPaid) -> None:
        return loop.create_future()  # type: ignore[return-value]  # the mistake

    loop = asyncio.new_event_loop()
    handlers: list[Callable[[OrderPaid], None]] = [
        lambda _: work(),  # type: ignore[list-item]  # the mistake
        future,
    ]
    for number, handler in enumerate(handlers):
        desk.registry.register_subscriber(str(number), OrderPaid, handler)

    assert desk.outcomes() == {"0": Outcome.FAILED, "1": Outcome.FAILED}
    loop.close()


def test_keyboard_interrupt_propagates(desk: Desk) -> None:
    def stop(_: OrderPaid) -> None:
        raise KeyboardInterrupt

    desk.registry.register_subscriber("a", OrderPaid, stop)

    with pytest.raises(KeyboardInterrupt):
        desk.outcomes()


def test_outcomes_are_summarized_as_text_and_as_a_cause(desk: Desk) -> None:
    desk.add("a", fails=LookupError("gone"))
    desk.add("b", "a")
    desk.add("c", fails=ValueError("odd"))
    outcomes = desk.dispatcher.dispatch(OrderPaid(aggregate_id="1"))

    assert "a: failed, LookupError: gone" in summary(outcomes)
    assert "b: held back" in summary(outcomes)
    assert summary([]) == "no subscribers"
    group = cause(outcomes)
    assert isinstance(group, ExceptionGroup)
    assert {type(error) for error in group.exceptions} == {LookupError, ValueError}
    assert isinstance(cause(outcomes[:1]), LookupError)
    assert cause([]) is None


def test_concurrent_dispatch_calls_each_subscriber_once(desk: Desk) -> None:
    for number in range(200):
        desk.add(f"r{number}")
        desk.add(f"s{number}", f"r{number}", *([f"s{number - 1}"] if number else []))
    event = OrderPaid(aggregate_id="1")
    progress = desk.dispatcher.begin(event)

    def go_on() -> None:
        while ready := progress.ready():
            for subscriber in ready:
                progress.record(desk.dispatcher.call(subscriber, event))

    threads = [threading.Thread(target=go_on) for _ in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    go_on()

    assert len(desk.called) == len(set(desk.called)) == 400
    assert len(progress.outcomes()) == 400
    assert progress.failures() == []
