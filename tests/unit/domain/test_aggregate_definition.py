"""What the definition of an aggregate class checks, and what depends on its name."""

import pytest

from pragmatic_ddd.domain import AggregateRoot
from pragmatic_ddd.errors import VersionMismatchError


class Order(AggregateRoot, name="shop.order"):
    id: str


class Draft(AggregateRoot):
    id: str


def test_a_name_attribute_that_is_not_a_string_is_rejected() -> None:
    with pytest.raises(TypeError, match="aggregate_name must be a string"):

        class Numbered(AggregateRoot):
            aggregate_name = 5


def test_an_async_data_sync_hook_is_rejected() -> None:
    with pytest.raises(TypeError, match=r"trigger_data_sync_hook.*async def"):

        class AsyncOrder(Order):
            async def trigger_data_sync_hook(self) -> None: ...


def test_init_false_keeps_the_inherited_constructor() -> None:
    class NumberedOrder(Order):
        def __init__(self, number: int) -> None:
            super().__init__(id=f"order-{number}")

    class RushOrder(NumberedOrder, init=False):
        courier: str = "bicycle"

    assert RushOrder(7).id == "order-7"


@pytest.mark.parametrize(("cls", "name"), [(Order, "shop.order"), (Draft, "Draft")])
def test_a_version_mismatch_has_the_stable_name_or_else_that_of_the_class(cls, name) -> None:
    with pytest.raises(VersionMismatchError) as caught:
        cls(id="o1").expect_version(3)

    assert caught.value.aggregate_name == name


def test_an_aggregate_without_a_name_cannot_cancel_a_timer() -> None:
    draft = Draft(id="d1")

    with pytest.raises(TypeError, match="Draft has no name"):
        draft.cancel_scheduled_event("reminder")

    assert not draft.triggered_events


def test_an_async_event_factory_is_rejected_before_the_commit() -> None:
    async def build_event() -> None: ...

    order = Order(id="o1")

    with pytest.raises(TypeError, match=r"event factory.*async def"):
        order.collect_event_later(build_event)

    assert not order.triggered_events
