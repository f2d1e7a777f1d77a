"""String id generators: human-readable numbers and UUIDs."""

from collections.abc import Sequence

import attrs

from pragmatic_ddd.application.inputs.arguments import check_count, implements, of_type, offers
from pragmatic_ddd.domain.identifiers import uuid7_text
from pragmatic_ddd.errors import IdSequenceExhaustedError
from pragmatic_ddd.ports.identifiers import IBatchIdGenerator, IIdGenerator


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
        check_count("digits", self.digits, minimum=0)

    def next_id(self) -> str:
        """Return the next id.

        Raises:
            IdSequenceExhaustedError: The number is wider than ``digits``. It is discarded.
            IdAllocationError: No number is currently available.
        """
        return self._format(self.numbers.next_id())

    def next_ids(self, count: int) -> list[str]:
        """Return ``count`` ids. See ``next_id`` and ``IBatchIdGenerator`` for the errors."""
        check_count("count", count, minimum=0)
        if offers(self.numbers, IBatchIdGenerator):
            numbers: Sequence[int] = self.numbers.next_ids(count)
            return [self._format(number) for number in numbers]
        return [self.next_id() for _ in range(count)]

    def _format(self, value: int) -> str:
        number = str(value)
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

    def next_ids(self, count: int) -> list[str]:
        """Return ``count`` new UUIDs. See ``IBatchIdGenerator``."""
        check_count("count", count, minimum=0)
        return [self.next_id() for _ in range(count)]
