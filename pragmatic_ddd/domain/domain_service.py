"""Markers that document the purpose of domain classes for readers and tools.

They do not change a class's behaviour::

    @external_dependency("exchange rates, from the central bank")
    class IExchangeRates(IDependency, Protocol): ...

    @domain_service("what an order costs in the customer's currency")
    class OrderPricing(IDomainService):
        def __init__(self, rates: IExchangeRates) -> None: ...
"""

from collections.abc import Callable
from types import ModuleType

_INTENT = "__pragmatic_intent__"


class IDomainService:
    """Marker for stateless business logic that does not belong to a single entity."""


class IDependency:
    """Marker for an interface to an external system, expressed in domain terms."""


def domain_service[ClassT: type](description: str) -> Callable[[ClassT], ClassT]:
    """Return a class decorator that attaches a description to a domain service.

    Raises:
        TypeError: The description is missing: ``@domain_service("...")``.
        ValueError: The description is blank.
    """
    return _marking(description)


def external_dependency[ClassT: type](description: str) -> Callable[[ClassT], ClassT]:
    """Return a class decorator that describes what a dependency provides, and its source.

    Raises:
        TypeError: The description is missing: ``@external_dependency("...")``.
        ValueError: The description is blank.
    """
    return _marking(description)


def intents_in(module: ModuleType) -> dict[type, str]:
    """Return the descriptions of a module's decorated classes, in definition order.

    Imported classes are excluded, and subclasses do not inherit a description.
    """
    return {
        value: vars(value)[_INTENT]
        for value in vars(module).values()
        if isinstance(value, type)
        and value.__module__ == module.__name__
        and _INTENT in vars(value)
    }


def _marking[ClassT: type](description: object) -> Callable[[ClassT], ClassT]:
    if not isinstance(description, str):
        raise TypeError(
            f"description must be a string, got {description!r}: "
            f"call the decorator with a description of the class"
        )
    if not description.strip():
        raise ValueError("description must not be blank")

    def mark(cls: ClassT) -> ClassT:
        setattr(cls, _INTENT, description)
        return cls

    return mark
