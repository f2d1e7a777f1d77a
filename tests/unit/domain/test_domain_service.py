import sys
from typing import Any

import pytest

from pragmatic_ddd.domain import (
    IDependency,
    IDomainService,
    domain_service,
    external_dependency,
    intents_in,
)


@external_dependency("exchange rates, from the central bank")
class ExchangeRates(IDependency):
    pass


@domain_service("what an order costs in the customer's currency")
class OrderPricing(IDomainService):
    pass


class CheaperPricing(OrderPricing):
    pass


def test_intents_in_lists_the_marked_classes_of_a_module() -> None:
    assert intents_in(sys.modules[__name__]) == {
        ExchangeRates: "exchange rates, from the central bank",
        OrderPricing: "what an order costs in the customer's currency",
    }


def test_intents_in_ignores_imported_classes() -> None:
    elsewhere = type(sys)("elsewhere")
    vars(elsewhere)["OrderPricing"] = OrderPricing

    assert intents_in(elsewhere) == {}


def test_a_marker_without_a_description_is_rejected() -> None:
    forgotten: Any = OrderPricing
    with pytest.raises(TypeError, match="description must be a string"):
        domain_service(forgotten)
    with pytest.raises(ValueError, match="must not be blank"):
        external_dependency(" ")
