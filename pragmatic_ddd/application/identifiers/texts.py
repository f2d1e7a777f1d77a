"""String id generators: human-readable numbers and UUIDs."""

import attrs

from pragmatic_ddd.application.arguments import check_type, implements, of_type
from pragmatic_ddd.domain.identifiers import uuid7_text
from pragmatic_ddd.errors import IdSequenceExhaustedError
from pragmatic_ddd.ports.identifiers import IIdGenerator


@attrs.frozen(kw_only=True)
class TextIdGenerator:
    """Formats integer ids with a prefix and leading zeros, such as ``INV-000042``.

    Attributes:
        numbers: The generator of the integers.
        prefix: The text before the number.
        digits: The fixed width of the number, so that ids sort numerically. 0 disables padding.

    Raises:
        TypeError: An argument has the wrong type.
        ValueError: ``digits`` is negative.
    """

    numbers: IIdGenerator[int] = attrs.field(validator=implements(IIdGenerator))
    prefix: str = attrs.field(default="", validator=of_type(str))
    digits: int = 0

    def __attrs_post_init__(self) -> None:
        check_type("digits", self.digits, int)
        if self.digits < 0:
            raise ValueError(f"digits = {self.digits}: must be at least 0")

    def next_id(self) -> str:
        """Return the next id.

        Raises:
            IdSequenceExhaustedError: The number is wider than ``digits``. It is discarded.
            IdAllocationError: No number is currently available.
        """
        number = str(self.numbers.next_id())
        if 0 < self.digits < len(number):
            raise IdSequenceExhaustedError(
                self.prefix, f"{number} has more than {self.digits} digits"
            )
        return f"{self.prefix}{number:0>{self.digits}}"


@attrs.frozen
class Uuid7IdGenerator:
    """An ``IIdGenerator[str]`` that generates version 7 UUIDs."""

    def next_id(self) -> str:
        """Return a new UUID. This needs no database and never fails."""
        return uuid7_text()
