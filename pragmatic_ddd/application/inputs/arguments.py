"""Argument validation, so that an invalid value fails at the call that passed it.

The module has validators for attrs fields and ``check_*`` functions for method arguments. Messages
give the name, the received value and the expectation: ``limit = 0: must be at least 1``.
"""

import abc
import datetime as dt
import functools
import re
import reprlib
from collections.abc import Callable, Collection, Iterable
from typing import Any, TypeGuard, cast

import attrs

from pragmatic_ddd.domain.callables import check_synchronous, is_async

# Any: a field's type must not be inferred from its validator.
Validator = Callable[[Any, "attrs.Attribute[Any]", Any], None]

_SCALAR_TYPES = (str, bytes, int, float, dt.timedelta, type(None))
_SECRET_OPTION = re.compile(r"(?:pass|pwd|secret|token|key)\w*\s*=", re.IGNORECASE)


class RedactedValueError(ValueError):
    """An invalid value. The message reveals no secret, so ``bind`` shows it for any setting."""


def safe_repr(value: object) -> str:
    """Format a value for an error message: scalars are truncated, objects show only their type.

    A full ``repr`` can be very long (an outbox store includes its table) or contain a secret
    (a configuration source).
    """
    if isinstance(value, type):
        return f"<class {value.__qualname__}>"
    if isinstance(value, _SCALAR_TYPES):
        return reprlib.repr(value)
    return f"<{type(value).__qualname__} object>"


def may_hold_credentials(text: str) -> bool:
    """Return whether a text has the shape of ``user:password@host`` or ``host?password=…``."""
    return "@" in text or _SECRET_OPTION.search(text) is not None


def redacted_address(value: str) -> str:
    """Format an address for an error message, hiding anything that may be a credential."""
    if _SECRET_OPTION.search(value):
        return "'…'"
    _, at, host = value.rpartition("@")
    return safe_repr(f"…@{host}" if at else value)


def implements(port: abc.ABCMeta) -> Validator:
    """Return an attrs validator that applies ``check_port``."""

    def check(_: object, attribute: "attrs.Attribute[Any]", value: object) -> None:
        check_port(attribute.name, value, port)

    return check


def of_type(kind: type) -> Validator:
    """Return an attrs validator that applies ``check_type``."""

    def check(_: object, attribute: "attrs.Attribute[Any]", value: object) -> None:
        check_type(attribute.name, value, kind)

    return check


def is_callable() -> Validator:
    """Return an attrs validator that raises ``TypeError`` for a non-callable or async value."""

    def check(_: object, attribute: "attrs.Attribute[Any]", value: object) -> None:
        if not callable(value):
            raise TypeError(f"{attribute.name} = {safe_repr(value)}: expected a function")
        check_synchronous(attribute.name, value, allow_generator=True)

    return check


def non_blank() -> Validator:
    """Return an attrs validator that applies ``check_non_blank``."""

    def check(_: object, attribute: "attrs.Attribute[Any]", value: object) -> None:
        check_non_blank(attribute.name, value)

    return check


def between(minimum: float | dt.timedelta, maximum: float | dt.timedelta) -> Validator:
    """Return a validator that requires a value of the bounds' type within the inclusive bounds."""
    return attrs.validators.and_(
        of_type(type(minimum)), attrs.validators.ge(minimum), attrs.validators.le(maximum)
    )


def one_of(choices: Collection[str]) -> Validator:
    """Return an attrs validator that requires one of these strings."""

    def check(_: object, attribute: "attrs.Attribute[Any]", value: object) -> None:
        check_type(attribute.name, value, str)
        if value not in choices:
            raise ValueError(
                f"{attribute.name} = {safe_repr(value)}: must be one of {', '.join(choices)}"
            )

    return check


def optional_secret(_: object, attribute: "attrs.Attribute[Any]", value: object) -> None:
    """Validate that a value is a string or ``None``, without revealing it in the error."""
    if value is not None and not isinstance(value, str):
        raise TypeError(f"{attribute.name} must be a str, got {type(value).__name__}")


def check_port(name: str, value: object, port: abc.ABCMeta) -> None:
    """Check that a value has every member of a port. It does not need to inherit from the port.

    Raises:
        TypeError: A member is missing, a method is an ``async def``, or the value is a class.
    """
    if isinstance(value, type):
        raise TypeError(f"{name} = {safe_repr(value)}: expected an instance, not a class")
    kind: type = type(value)
    if _class_implements(kind, port):
        return
    check_synchronous_methods(name, value, port)
    missing = [member for member in sorted(port.__abstractmethods__) if not hasattr(value, member)]
    if missing:
        raise TypeError(
            f"{name} = {safe_repr(value)}: expected {_with_article(port)}; "
            f"missing {', '.join(missing)}"
        )


def offers[T](value: object, protocol: Callable[..., T]) -> TypeGuard[T]:
    """Return whether a value has the members of an optional protocol, and none is ``None``.

    ``isinstance`` would miss the members that a proxy forwards with ``__getattr__``.
    The protocol is typed as a callable because mypy rejects an abstract ``type``.
    """
    members = cast("abc.ABCMeta", protocol).__abstractmethods__
    return all(getattr(value, member, None) is not None for member in members)


def missing_protocol(value: object, protocol: Callable[..., object]) -> str | None:
    """Describe the members of an optional protocol that a value lacks, if there are any."""
    members = sorted(cast("abc.ABCMeta", protocol).__abstractmethods__)
    missing = ", ".join(member for member in members if getattr(value, member, None) is None)
    if not missing:
        return None
    # Not type(), because the tracing proxy reports the class of the manager that it wraps.
    return f"{value.__class__.__name__} does not implement {protocol.__name__} (missing {missing})"


def check_synchronous_methods(name: str, value: object, port: abc.ABCMeta) -> None:
    """Reject an implementation of a port whose methods would never be awaited.

    Raises:
        TypeError: One of the port's methods is an ``async def``.
    """
    kind: type = type(value)
    if not _class_implements(kind, port):
        for method in sorted(port.__abstractmethods__):
            found = getattr(kind, method, None) or getattr(value, method, None)
            check_synchronous(f"{name}.{method}", found, allow_generator=True)


def check_type(name: str, value: object, kind: type) -> None:
    """Check that a value is an instance of ``kind``.

    Raises:
        TypeError: The value has another type, or is a ``bool`` where an ``int`` is expected.
    """
    if not isinstance(value, kind) or (kind is int and isinstance(value, bool)):
        raise TypeError(f"{name} = {safe_repr(value)}: expected {_with_article(kind)}")


def check_class(name: str, value: object, base: type) -> None:
    """Check that a value is ``base`` or one of its subclasses.

    Raises:
        TypeError: The value is not such a class.
    """
    if not isinstance(value, type) or not issubclass(value, base):
        raise TypeError(f"{name} = {safe_repr(value)}: expected a subclass of {base.__qualname__}")


def check_count(name: str, value: object, *, minimum: int = 1) -> None:
    """Check that a value is an integer of at least ``minimum``.

    Raises:
        TypeError: The value is not an integer.
        ValueError: The value is less than ``minimum``.
    """
    check_type(name, value, int)
    if isinstance(value, int) and value < minimum:
        raise ValueError(f"{name} = {safe_repr(value)}: must be at least {minimum}")


def check_non_blank(name: str, value: object) -> None:
    """Check that a value is a non-blank string.

    Raises:
        TypeError: The value is not a string.
        ValueError: The string is empty or contains only whitespace.
    """
    check_type(name, value, str)
    if isinstance(value, str) and not value.strip():
        raise ValueError(f"{name} = {safe_repr(value)}: must not be blank")


def checked_ids(name: str, values: Iterable[object]) -> list[str]:
    """Validate an iterable of string ids and return it as a list.

    Raises:
        TypeError: An id is not a string, or ``values`` is a single string, whose characters
            would be mistaken for ids.
    """
    if isinstance(values, (str, bytes)):
        raise TypeError(
            f"{name} = {safe_repr(values)}: expected a list, such as [{safe_repr(values)}]"
        )
    check_type(name, values, Iterable)
    ids: list[str] = []
    for position, value in enumerate(values):
        if not isinstance(value, str):
            raise TypeError(f"{name}[{position}] = {safe_repr(value)}: expected a str")
        ids.append(value)
    return ids


@functools.lru_cache(maxsize=256)
def _class_implements(kind: type, port: abc.ABCMeta) -> bool:
    """Check a class against a port. Cached, because every new unit of work checks its ports."""
    return all(
        hasattr(kind, name) and not is_async(getattr(kind, name))
        for name in port.__abstractmethods__
    )


def _with_article(kind: type) -> str:
    name = kind.__qualname__
    return f"{'an' if name[0] in 'AEIOUaeiou' else 'a'} {name}"
