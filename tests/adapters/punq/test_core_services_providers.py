"""``registered_provider`` tells what provides a service, without creating it."""

import punq
import pytest

from pragmatic_ddd.ports import IClock
from pragmatic_ddd.testing.clock import SettableClock
from pragmatic_ddd_punq.core_services import registered_provider


def failing_factory() -> SettableClock:
    raise AssertionError("the service must not be created")


def test_a_service_that_is_not_registered_has_no_provider() -> None:
    assert registered_provider(punq.Container(), IClock) is None


@pytest.mark.parametrize("provider", [SettableClock, failing_factory])
def test_a_class_or_a_function_is_returned_without_being_called(provider) -> None:
    container = punq.Container()
    container.register(IClock, provider)

    assert registered_provider(container, IClock) is provider


def test_the_instance_that_was_registered_last_is_the_provider() -> None:
    container = punq.Container()
    latest = SettableClock()
    container.register(IClock, instance=SettableClock())
    container.register(IClock, instance=latest)

    assert registered_provider(container, IClock) is latest
