"""Recognizes a missing id that was converted to text, which different events would share."""

import re

# As Python, Java, JavaScript and Go print a missing value, and an unset UUID.
_NULLS = frozenset({"none", "null", "undefined", "<nil>", "00000000-0000-0000-0000-000000000000"})
_NULL_PART = re.compile(r"(?<![A-Za-z0-9])(None|null|undefined|<nil>)(?![A-Za-z0-9])")


def is_null_id(value: object) -> bool:
    """Return whether the whole id is a null, as from ``str(None)``."""
    return isinstance(value, str) and value.lower() in _NULLS


def contains_null(text: str) -> bool:
    """Return whether the id or a part of it is a null, as from ``f"payment-{None}"``."""
    return is_null_id(text) or _NULL_PART.search(text) is not None
