"""The types of key columns, as far as the library knows how they convert values."""

from typing import Any

import sqlalchemy as sa
from sqlalchemy.types import TypeEngine


def plain_type_of(kind: TypeEngine[Any]) -> TypeEngine[Any]:
    """Return a column's type, without the decorators that leave values unchanged."""
    while isinstance(kind, sa.TypeDecorator) and not _converts_values(kind):
        kind = kind.impl_instance
    return kind


def is_uuid_text(kind: TypeEngine[Any]) -> bool:
    """Return whether a type loads a UUID as text in lower case, on every database."""
    return all(isinstance(variant, sa.Uuid) and not variant.as_uuid for variant in _variants(kind))


def is_uuid_object(kind: TypeEngine[Any]) -> bool:
    """Return whether a type loads a ``uuid.UUID``, on every database."""
    return all(isinstance(variant, sa.Uuid) and variant.as_uuid for variant in _variants(kind))


def _variants(kind: TypeEngine[Any]) -> list[TypeEngine[Any]]:
    return [kind, *kind._variant_mapping.values()]  # noqa: SLF001  # there is no public name


def _converts_values(kind: sa.TypeDecorator[Any]) -> bool:
    """Return whether a custom type does its own conversion, and may therefore expect text."""
    return any(
        getattr(type(kind), name) is not getattr(sa.TypeDecorator, name)
        for name in ("process_bind_param", "bind_processor")
    )
