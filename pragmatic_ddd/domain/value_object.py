"""Value objects: immutable, and compared by exact class and value."""

from typing import Protocol, runtime_checkable


@runtime_checkable
class IValueObject(Protocol):
    """Matches any attrs class, including entities, for code that reads values field by field.

    A value object needs no base class. Declare it as a frozen attrs class::

        @attrs.frozen
        class Money:
            amount: Decimal
            currency: str
    """

    __attrs_attrs__: tuple[object, ...]
