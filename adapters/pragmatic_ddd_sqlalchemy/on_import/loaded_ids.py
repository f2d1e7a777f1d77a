"""Gives an aggregate's key, when it is assigned, the form in which its column loads it.

The text of the key orders the aggregate's events and names its timers. So a new aggregate with the
id ``"007"``, or with a UUID in capitals, must get the same text as every later load.
"""

import contextlib
import functools
import uuid
from collections.abc import Callable, Mapping
from typing import Any

import sqlalchemy as sa
from sqlalchemy.orm import Mapper

from pragmatic_ddd.domain import AggregateRoot, Saga
from pragmatic_ddd.domain.entity import convert_ids_with
from pragmatic_ddd.domain.model import is_pydantic_model
from pragmatic_ddd.domain.typed_ids import IdClass, column_id_class, id_text
from pragmatic_ddd_sqlalchemy.instrumentation.listeners import add_listener
from pragmatic_ddd_sqlalchemy.primitives.key_types import (
    is_uuid_object,
    is_uuid_text,
    plain_type_of,
)

_Converter = Callable[[object], object]


def _convert_keys(mapper: Mapper[Any], cls: type) -> None:
    # A saga's key is stored before the saga exists, and its handler rejects any other form.
    if not issubclass(cls, AggregateRoot) or issubclass(cls, Saga):
        return
    columns = {mapper.get_property_by_column(part).key: part for part in mapper.primary_key}
    if "id" in mapper.columns:
        columns.setdefault("id", mapper.columns["id"])
    converters = {
        name: converter for name, column in columns.items() if (converter := _converter(column))
    }
    if not converters:
        return
    # Without a column named id, an event may name any part of the key.
    names = converters.keys() & {"id"} if "id" in columns else converters.keys()
    convert_ids_with(cls, [converters[name] for name in names])
    if is_pydantic_model(cls):
        _convert_in_setattr(cls, converters)
        return
    for name, converter in converters.items():
        listener = functools.partial(_on_set, converter)
        add_listener(getattr(cls, name), "set", listener, retval=True, raw=True)


def _on_set(converter: _Converter, _state: object, value: object, *_: object) -> object:
    return converter(value)


def _convert_in_setattr(cls: type, converters: Mapping[str, _Converter]) -> None:
    """SQLModel assigns the given value again after SQLAlchemy's listeners."""
    inherited: Callable[..., None] = cls.__setattr__

    def assign(instance: object, name: str, value: object) -> None:
        inherited(instance, name, converters[name](value) if name in converters else value)

    type.__setattr__(cls, "__setattr__", assign)


def _converter(column: sa.ColumnElement[Any]) -> _Converter | None:
    """Return ``None`` for a column that stores text unchanged, or has the user's own type."""
    if described := column_id_class(column):
        return functools.partial(_as_typed_id, described)
    kind = plain_type_of(column.type)
    if isinstance(kind, sa.Integer):
        return functools.partial(_as_plain_id, int, int)
    if is_uuid_text(kind):
        return functools.partial(_as_plain_id, None, _uuid_text)
    if is_uuid_object(kind):
        return functools.partial(_as_plain_id, uuid.UUID, uuid.UUID)
    if isinstance(kind, sa.Uuid):  # one of its variants may accept only text
        return functools.partial(_as_plain_id, uuid.UUID, _uuid_text)
    return None


def _uuid_text(text: str) -> str:
    return str(uuid.UUID(text))


def _as_plain_id(loaded_type: type | None, parse: Callable[[str], object], value: object) -> object:
    """Leave an invalid value for the database to reject."""
    if type(value) is loaded_type or not isinstance(value, str | uuid.UUID):
        return value
    text = id_text(value)
    try:
        loaded = parse(text)
    except ValueError:
        return value
    is_typed = type(value) not in (str, uuid.UUID)
    return value if is_typed and str(loaded) == text else loaded


def _as_typed_id(described: IdClass, value: object) -> object:
    with contextlib.suppress(AttributeError, TypeError, ValueError):  # the column type reports it
        if isinstance(value, described.kind):
            if described.plain_type is str or described.field is None:
                return value
            is_plain = isinstance(getattr(value, described.field), described.plain_type)
            return value if is_plain else described.wrap(described.unwrap(value))
        if type(value) is str:
            return described.parse(value)
        if type(value) is described.plain_type:
            return described.wrap(value)
    return value


add_listener(Mapper, "mapper_configured", _convert_keys)
