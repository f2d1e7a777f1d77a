"""Validation and lookup of the stable names of aggregates, events, rules and operations."""

import re
from abc import abstractmethod
from typing import Protocol

import attrs

from pragmatic_ddd._plain_text import short_repr

_NAME = re.compile(r"[A-Za-z][A-Za-z0-9_.-]*")
MAX_NAME_LENGTH = 200


def checked_name(name: object, owner: str) -> str:
    """Validate a stable name and return it.

    Args:
        name: A name such as ``shop.order.paid``.
        owner: The class that has the name, for the error message.

    Raises:
        TypeError: The name is not a string of at most 200 ASCII letters, digits, ``.``, ``_`` and
            ``-`` that starts with a letter.
    """
    if not isinstance(name, str) or len(name) > MAX_NAME_LENGTH or not _NAME.fullmatch(name):
        raise TypeError(
            f"invalid name {short_repr(name)} for {owner}: expected an ASCII letter followed by "
            f"letters, digits, '.', '_' or '-', at most {MAX_NAME_LENGTH} characters in total"
        )
    return name


def is_name(owner: object, attribute: "attrs.Attribute[str]", value: object) -> None:
    """Validate an attrs field that holds a stable name.

    Raises:
        TypeError: See ``checked_name``.
    """
    checked_name(value, f"{type(owner).__name__}.{attribute.name}")


class ICoded(Protocol):
    """A registry entry."""

    @property
    @abstractmethod
    def code(self) -> str:
        """Its code, unique in a registry."""


def coded_attributes[CodedT: ICoded](
    registry: type, kind: type[CodedT], *, skip: type | None = None
) -> dict[str, CodedT]:
    """Return the class attributes of type ``kind`` by code, in order, inherited ones first.

    The attributes of the base class ``skip`` are left out.

    Raises:
        TypeError: Two attributes have the same code.
    """
    attributes: dict[str, object] = {}
    for owner in reversed(registry.__mro__):
        if owner is not skip:
            attributes.update(vars(owner))
    found: dict[str, CodedT] = {}
    for name, value in attributes.items():
        if not isinstance(value, kind):
            continue
        if value.code in found:
            raise TypeError(f"{registry.__qualname__}.{name}: duplicate code {value.code!r}")
        found[value.code] = value
    return found
