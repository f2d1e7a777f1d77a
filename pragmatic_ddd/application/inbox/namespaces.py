"""Inbox namespaces, which separate the subscribers of services that share a database.

A namespace is part of the stored subscriber name, so it works with every inbox and cache, and
needs no column: pass ``once`` a name such as ``namespace:billing:points``.

To change or remove a namespace, stop the consumers and rename the rows, in ``inbox_watermark`` too.
Before removing one, delete the rows that remain under the plain name. For example::

    UPDATE inbox_message SET subscriber = 'namespace:invoicing:points'
    WHERE subscriber = 'namespace:billing:points'
"""

import re
from typing import Final

from pragmatic_ddd._plain_text import short_repr

# A stored format: see ADR 0040.
PREFIX: Final = "namespace:"

_NAMESPACE = re.compile(r"[A-Za-z0-9._-]{1,64}")


def check_namespace(namespace: object) -> None:
    """Raise ``ValueError`` unless this is a valid namespace."""
    if not isinstance(namespace, str) or not _NAMESPACE.fullmatch(namespace):
        raise ValueError(
            "namespace must be 1 to 64 ASCII letters, digits, '.', '_' or '-', got "
            f"{short_repr(namespace)}"
        )


def stored_name(namespace: str | None, subscriber: str) -> str:
    """Return the name under which an inbox records a subscriber's events."""
    return subscriber if namespace is None else f"{PREFIX}{namespace}:{subscriber}"
