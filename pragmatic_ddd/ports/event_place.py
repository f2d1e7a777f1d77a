"""Sequence positions, which are used to order an aggregate's events and to detect gaps."""

import re
from collections.abc import Callable
from typing import Final, Self

import attrs
from attrs import validators

_TEXT = re.compile(r"(0|[1-9][0-9]{0,18})\.(0|[1-9][0-9]{0,9})")
# The largest values that every supported database can store.
_MAX_VERSION = 2**63 - 1
_MAX_INDEX = 2**31 - 1


def _at_most(largest: int) -> Callable[..., None]:
    return validators.and_(validators.ge(0), validators.le(largest))


@attrs.frozen(kw_only=True, order=True)
class EventPlace:
    """The sequence position of an event in its aggregate's history.

    Positions are ordered by epoch, version and index. The string form is ``version.index``.

    Attributes:
        epoch: How many times an aggregate with this id was deleted and recreated.
        version: The aggregate version that the event was stored with, starting at 1.
        index: Zero-based position among the events of that version.

    Raises:
        ValueError: A value is negative, the version exceeds 63 bits, or the epoch or index exceeds
            31 bits.
    """

    epoch: int = attrs.field(default=0, validator=_at_most(_MAX_INDEX))
    version: int = attrs.field(validator=_at_most(_MAX_VERSION))
    index: int = attrs.field(default=0, validator=_at_most(_MAX_INDEX))

    def __str__(self) -> str:
        return f"{self.version}.{self.index}"

    @classmethod
    def parse(cls, text: str, *, epoch: int = 0) -> Self:
        """Parse the string form ``version.index``.

        Raises:
            ValueError: The string is not a valid position.
        """
        found = _TEXT.fullmatch(text)
        if found is None:
            raise ValueError(f"expected a version and an index, such as 5.0, got {text!r:.60}")
        return cls(epoch=epoch, version=int(found[1]), index=int(found[2]))


# Sorts before every event. Used as the previous position of an aggregate's first event.
BEFORE_ALL: Final = EventPlace(version=0)
