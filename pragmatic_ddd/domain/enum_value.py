"""Enums with a stored value, a display name and a description."""

import enum
from typing import Any, Self


class IEnumValue(enum.Enum):
    """An enum whose members have a value, a display name and an optional description.

    The value is used for storage and lookup, so members can be renamed::

        class OrderStatus(IEnumValue):
            PLACED = "placed", "Placed", "ordered but not yet paid"
            PAID = "paid", "Paid", "payment received"

        OrderStatus("paid") is OrderStatus.PAID

    A duplicate value raises ``ValueError`` when the class is defined. If you do not need display
    names, use ``enum.StrEnum``.

    Attributes:
        display_name: The human-readable name.
        description: An explanation of the member; may be empty.
    """

    display_name: str
    description: str

    def __new__(cls, value: object, display_name: str = "", description: str = "") -> Self:
        """Create a member. The display name defaults to the value."""
        member = object.__new__(cls)
        member._value_ = value
        member.display_name = display_name or str(value)
        member.description = description
        return member

    def __init_subclass__(cls, **options: Any) -> None:  # noqa: ANN401  # passed to Enum
        super().__init_subclass__(**options)
        enum.unique(cls)
