"""Reads of tables that may belong to another service."""

from collections.abc import Callable

from pragmatic_ddd.errors import OutboxStoreError
from pragmatic_ddd_sqlalchemy.errors import is_permission_error


def if_permitted[T](read: Callable[[], T]) -> T | None:
    """Return what ``read`` returns, or ``None`` if the user may not read its tables."""
    try:
        return read()
    except OutboxStoreError as error:
        if is_permission_error(error):
            return None
        raise
