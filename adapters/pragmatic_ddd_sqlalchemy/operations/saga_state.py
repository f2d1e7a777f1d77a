"""Reads the state of a saga instance from the application's table, without its class."""

import contextlib
import datetime as dt
import math
import re
import uuid
from typing import Any

import sqlalchemy as sa

from pragmatic_ddd._plain_text import short_repr
from pragmatic_ddd.application.events.retries import error_line
from pragmatic_ddd_sqlalchemy.durable.rows import SagaRow

# The text of a typed id may surround its stored value, as in ORD-17.
_NUMBER_WITH_AFFIXES = re.compile(r"(?!-\d)\D*(\d+)\D*")
_UUID = re.compile(r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}")


def read_state(instance: SagaRow, connection: sa.Connection) -> dict[str, object] | str:
    """Return the columns of an instance's row as JSON values, or why they cannot be read."""
    name = instance["state_table"]
    schema = instance["state_schema"]
    key = instance["saga_key"]
    try:
        table = sa.Table(
            name, sa.MetaData(), schema=schema, autoload_with=connection, resolve_fks=False
        )
        if len(table.primary_key) != 1:
            return f"table {name} does not have a primary key of one column"
        (column,) = table.primary_key
        for value in _stored_forms(column, key):
            for row in connection.execute(sa.select(table).where(column == value)).mappings().all():
                return {str(field): _json_value(member) for field, member in row.items()}
    except sa.exc.NoSuchTableError:
        return f"table {name} does not exist"
    except (sa.exc.SQLAlchemyError, TypeError, ValueError) as error:
        return f"cannot read table {name}: {error_line(getattr(error, 'orig', None) or error)}"
    return f"table {name} has no row with the id {short_repr(key)}"


def _stored_forms(column: sa.Column[Any], key: str) -> list[object]:
    kind: type = str
    with contextlib.suppress(NotImplementedError):
        kind = column.type.python_type
    if kind is int:
        number = _NUMBER_WITH_AFFIXES.fullmatch(key)
        return [int(number[1] if number else key)]
    uuids = _UUID.findall(key)
    uuid_text = uuids[0] if len(uuids) == 1 else key
    if kind is bytes:
        return [uuid.UUID(uuid_text).bytes]
    if kind is uuid.UUID:
        return [uuid.UUID(uuid_text)]
    with contextlib.suppress(ValueError):  # without a native type, a UUID is stored as CHAR(32)
        return [key, uuid.UUID(uuid_text).hex]
    return [key]


def _json_value(value: object) -> object:
    if isinstance(value, dict):
        return {name: _json_value(member) for name, member in value.items()}
    if isinstance(value, list):
        return list(map(_json_value, value))
    if isinstance(value, dt.date | dt.time):
        return value.isoformat()
    if isinstance(value, bytes):
        return value.hex()
    is_number = isinstance(value, int) or (isinstance(value, float) and math.isfinite(value))
    return value if value is None or is_number else str(value)
