import enum
from collections.abc import Callable
from typing import Any

import pytest

from pragmatic_ddd import AggregateRoot, IUnitOfWork
from pragmatic_ddd.application.inbox import StateMachine, once_by_state
from pragmatic_ddd.application.outbox import EventEncoding, OutboxUnitOfWork
from pragmatic_ddd.errors import AggregateNotFoundError
from pragmatic_ddd_local import InMemoryOutboxStore, InMemoryRepository
from pragmatic_ddd_orjson import EventTypeRegistry, OrjsonEventSerializer
from tests.support.inbox_stories import OrderPaid, brought, paid, redriven


class Shipment(AggregateRoot, name="test.inbox.shipment"):
    state: str = "waiting"
    cents: int = 0

    def pay(self, event: OrderPaid) -> None:
        self.state = "paid"
        self.cents += 5


machine = StateMachine({"waiting": ["paid"], "paid": ["sent"], "sent": []})


@pytest.fixture
def units_of_work() -> Callable[[], IUnitOfWork]:
    store = InMemoryOutboxStore()
    shipments = InMemoryRepository(Shipment, store.transactions)
    encoding = EventEncoding(serializer=OrjsonEventSerializer(EventTypeRegistry()))

    def begin() -> IUnitOfWork:
        return OutboxUnitOfWork(
            transactions=store.transactions,
            store=store,
            encoding=encoding,
            repositories={Shipment: shipments},
        )

    with begin() as work:
        work.add(Shipment(id="1"))
        work.commit()
    return begin


def _subscriber(
    units_of_work: Callable[[], IUnitOfWork],
    **changes: Any,  # noqa: ANN401
) -> Callable[[OrderPaid], None]:
    given: dict[str, Any] = {
        "is_applied": lambda shipment, _: machine.has_reached(shipment.state, "paid"),
        "apply": Shipment.pay,
    } | changes
    return once_by_state(units_of_work, Shipment, **given)


def _shipment(units_of_work: Callable[[], IUnitOfWork], key: str = "1") -> Shipment:
    with units_of_work() as work:
        return work.get(Shipment, key)


def test_an_event_is_applied_once(units_of_work: Callable[[], IUnitOfWork]) -> None:
    subscriber = _subscriber(units_of_work)

    for _ in range(3):
        subscriber(paid())

    shipment = _shipment(units_of_work)
    assert (shipment.state, shipment.cents) == ("paid", 5)


def test_an_event_is_not_applied_to_a_later_state(
    units_of_work: Callable[[], IUnitOfWork],
) -> None:
    with units_of_work() as work:
        sent = work.get(Shipment, "1")
        sent.state = "sent"
        work.add(sent)
        work.commit()

    _subscriber(units_of_work)(paid())

    assert _shipment(units_of_work).state == "sent"


def test_a_failed_apply_stores_nothing(units_of_work: Callable[[], IUnitOfWork]) -> None:
    def fail(shipment: Shipment, event: OrderPaid) -> None:
        shipment.pay(event)
        raise RuntimeError

    with pytest.raises(RuntimeError):
        _subscriber(units_of_work, apply=fail)(paid())

    assert _shipment(units_of_work).state == "waiting"


def test_the_aggregate_may_have_another_id_than_the_event(
    units_of_work: Callable[[], IUnitOfWork],
) -> None:
    _subscriber(units_of_work, id_of=lambda event: event.aggregate_id.removeprefix("order-"))(
        paid(of="order-1")
    )

    assert _shipment(units_of_work).state == "paid"


def test_a_missing_aggregate_raises(
    units_of_work: Callable[[], IUnitOfWork],
) -> None:
    with pytest.raises(AggregateNotFoundError):
        _subscriber(units_of_work)(paid(of="2"))


def test_an_async_apply_function_is_rejected(units_of_work: Callable[[], IUnitOfWork]) -> None:
    async def apply(shipment: Shipment, event: OrderPaid) -> None: ...

    with pytest.raises(TypeError, match="coroutine"):
        _subscriber(units_of_work, apply=apply)(paid())


@pytest.mark.parametrize("wrong", ["is_applied", "apply", "id_of"])
def test_an_invalid_argument_is_named(units_of_work: Callable[[], IUnitOfWork], wrong: str) -> None:
    with pytest.raises(TypeError, match=wrong):
        _subscriber(units_of_work, **{wrong: 1})


def test_a_redriven_event_is_applied_or_dropped_with_a_warning(units_of_work, caplog):
    subscriber, event = _subscriber(units_of_work), brought(paid())

    subscriber(redriven(event))
    subscriber(event)
    assert caplog.messages == []

    subscriber(redriven(event))
    assert "event 1-1.0, a redriven dead letter, was dropped" in caplog.text
    assert _shipment(units_of_work).cents == 5


def test_a_wrapped_async_is_applied_does_not_skip_the_event(units_of_work):
    async def is_applied():
        return False

    with pytest.raises(TypeError, match="is_applied must be a synchronous function"):
        _subscriber(units_of_work, is_applied=lambda *_: is_applied())(paid())


class State(enum.Enum):
    NEW = "new"
    PAID = "paid"
    CANCELLED = "cancelled"
    SHIPPED = "shipped"


orders = StateMachine(
    {
        State.NEW: [State.PAID, State.CANCELLED],
        State.PAID: [State.SHIPPED, State.CANCELLED],
        State.SHIPPED: [],
        State.CANCELLED: [],
    }
)


@pytest.mark.parametrize(
    ("current", "target", "is_reached"),
    [
        (State.NEW, State.NEW, True),
        (State.NEW, State.PAID, False),
        (State.PAID, State.PAID, True),
        (State.SHIPPED, State.PAID, True),
        (State.SHIPPED, State.NEW, True),
        (State.PAID, State.SHIPPED, False),
        (State.CANCELLED, State.SHIPPED, False),
        (State.CANCELLED, State.PAID, True),  # passed or bypassed
    ],
)
def test_has_reached_follows_the_transitions(
    current: State, target: State, is_reached: bool
) -> None:
    assert orders.has_reached(current, target) is is_reached


@pytest.mark.parametrize(
    ("current", "target", "can"),
    [
        (State.NEW, State.SHIPPED, True),
        (State.SHIPPED, State.PAID, False),
        (State.CANCELLED, State.SHIPPED, False),
        (State.PAID, State.PAID, False),
    ],
)
def test_can_reach_follows_the_transitions(current: State, target: State, can: bool) -> None:
    assert orders.can_reach(current, target) is can


def test_a_transition_to_an_undeclared_state_is_rejected() -> None:
    with pytest.raises(ValueError, match="'b' follows 'a', but is not a key of transitions"):
        StateMachine({"a": ["b"]})


@pytest.mark.parametrize(
    "transitions", [{"a": ["a"]}, {"a": ["b"], "b": ["a"]}, {"a": ["b"], "b": ["c"], "c": ["b"]}]
)
def test_a_cycle_is_rejected(transitions: dict[str, list[str]]) -> None:
    with pytest.raises(ValueError, match="is reachable from itself"):
        StateMachine(transitions)


@pytest.mark.parametrize("states", [("a", "c"), ("c", "a")])
def test_an_unknown_state_is_rejected(states: tuple[str, str]) -> None:
    machine = StateMachine({"a": ["b"], "b": []})

    with pytest.raises(ValueError, match="'c' is not a state"):
        machine.has_reached(*states)
    with pytest.raises(ValueError, match="'c' is not a state"):
        machine.can_reach(*states)
