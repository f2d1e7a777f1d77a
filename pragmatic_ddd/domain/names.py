"""Stable names of aggregates and events: what the database and the broker see of a class."""

import re
from abc import abstractmethod
from typing import Protocol, TypeVar

import attrs

_NAME = re.compile(r"[A-Za-z][A-Za-z0-9_.-]*")
LONGEST_NAME = 200


def checked_name(name: object, owner: str) -> str:
    """Return ``name`` if it may be stored and sent for ever.

    Args:
        name: A name such as ``shop.order.paid``.
        owner: The class that bears it, for the error.

    Raises:
        TypeError: It is not text, is longer than 200 characters, or holds anything but ASCII
            letters, digits, ``.``, ``_`` and ``-`` after a letter.
    """
    if not isinstance(name, str) or len(name) > LONGEST_NAME or not _NAME.fullmatch(name):
        raise TypeError(
            f"invalid name {name!r} for {owner}: expected an ASCII letter followed by letters, "
            f"digits, '.', '_' or '-', at most {LONGEST_NAME} characters in total"
        )
    return name


def is_name(owner: object, attribute: "attrs.Attribute[str]", value: object) -> None:
    """Validate a field that holds such a name.

    Raises:
        TypeError: As ``checked_name``; the owner is class and field.
    """
    checked_name(value, f"{type(owner).__name__}.{attribute.name}")


class ICoded(Protocol):
    """Something with a code."""

    @property
    @abstractmethod
    def code(self) -> str:
        """Its code, unique in a registry."""


CodedT = TypeVar("CodedT", bound=ICoded)


def coded_attributes(registry: type, kind: type[CodedT]) -> dict[str, CodedT]:
    """Return the attributes of a kind by their code, in order, those of the bases first.

    Raises:
        TypeError: Two attributes have the same code.
    """
    attributes: dict[str, object] = {}
    for owner in reversed(registry.__mro__):
        attributes.update(vars(owner))
    found: dict[str, CodedT] = {}
    for name, value in attributes.items():
        if not isinstance(value, kind):
            continue
        if value.code in found:
            raise TypeError(f"{registry.__qualname__}.{name}: duplicate code {value.code!r}")
        found[value.code] = value
    return found
