"""A column type that stores value objects as JSONB on PostgreSQL and as JSON text elsewhere.

The text has sorted keys and no spaces, so equal values compare equal in SQL. MySQL's JSON type is
not used because it never equals a string, and MariaDB's is an alias for text.
"""

import enum
import json
import typing
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import sqlalchemy as sa
from sqlalchemy.dialects import postgresql

from pragmatic_ddd.application.inputs.arguments import safe_repr
from pragmatic_ddd.domain.invariants import check_declarations
from pragmatic_ddd.ports.serialization import ValueCodec
from pragmatic_ddd_sqlalchemy.backends.selection import columns_of
from pragmatic_ddd_sqlalchemy.errors import ColumnValueError
from pragmatic_ddd_sqlalchemy.tables import long_text

# JSONB returns floats of this size or larger as integers.
_JSONB_FLOAT_LIMIT = 1e16


def json_document() -> sa.types.TypeEngine[Any]:
    """Return the storage type for migrations: JSONB on PostgreSQL, unbounded text elsewhere."""
    return long_text().with_variant(postgresql.JSONB(none_as_null=True), "postgresql")


class ValueObjectType[T](sa.types.TypeDecorator[T]):
    """Stores a frozen value object, or a list, tuple, set or dictionary of them, as JSON.

    Its codec comes from ``ValueCodecs``::

        total: orm.Mapped[Money] = orm.mapped_column(ValueObjectType(ValueCodecs().codec(Money)))

    ``None`` is stored as NULL. To filter on a field, use
    ``column["currency"].as_string() == "EUR"``.

    Args:
        codec: Converts values to and from JSON.

    Raises:
        TypeError: ``codec`` is not a codec, or its class is mutable or does not compare by value.

    Notes:
        A collection that is changed in place is stored only in an aggregate. In any other model,
        assign a new one, as with ``sa.JSON``.

        The order of a dictionary's keys is not stored. On PostgreSQL, NUL characters and floats of
        1e16 or more are rejected, because ``JSONB`` cannot store the former and returns the latter
        as integers.

        The column is ``JSONB`` on PostgreSQL, ``LONGTEXT`` on MySQL and MariaDB, and ``TEXT`` on
        SQLite.
    """

    impl = sa.JSON
    cache_ok = True

    def __init__(self, codec: ValueCodec[T]) -> None:
        if not isinstance(codec, ValueCodec):
            raise TypeError(
                f"codec = {safe_repr(codec)}: expected a ValueCodec, such as "
                "pragmatic_ddd_orjson.ValueCodecs().codec(Address)"
            )
        _check_value_type(codec.kind)
        super().__init__()
        self.codec = codec

    def load_dialect_impl(self, dialect: sa.Dialect) -> sa.types.TypeEngine[Any]:
        return json_document()

    def process_bind_param(self, value: T | None, dialect: sa.Dialect) -> Any:  # noqa: ANN401  # JSON, or its text
        if value is None:
            return None
        written = self._to_json(value, dialect)
        return written if columns_of(dialect).has_jsonb else _text(written)

    def process_result_value(self, value: Any, dialect: sa.Dialect) -> T | None:  # noqa: ANN401  # as above
        if value is None:
            return None
        try:
            return self.codec.from_json(
                value if columns_of(dialect).has_jsonb else json.loads(value)
            )
        except ValueError as error:
            raise self._invalid(f"the stored value cannot be decoded: {error}") from error

    def literal_processor(self, dialect: sa.Dialect) -> Callable[[Any], str]:
        write = sa.String().dialect_impl(dialect).literal_processor(dialect)
        assert write is not None  # noqa: S101  # every dialect can write text
        return lambda value: write(_text(self._to_json(value, dialect)))

    def __repr__(self) -> str:
        """Return the storage type for Alembic, so that migrations do not import the class."""
        return "json_document()"

    def _to_json(self, value: T, dialect: sa.Dialect) -> object:
        try:
            written = self.codec.to_json(value)
        except ValueError as error:
            raise self._invalid(str(error)) from error
        problem = next(_problems(written, in_jsonb=columns_of(dialect).has_jsonb), None)
        if problem is not None:
            raise self._invalid(problem)
        return written

    def _invalid(self, reason: str) -> ColumnValueError:
        return ColumnValueError(_name(self.codec.kind), reason)


def _text(written: object) -> str:
    return json.dumps(written, ensure_ascii=False, sort_keys=True, separators=(",", ":"))


def _name(kind: Any) -> str:  # noqa: ANN401  # a class, or an annotation
    return kind.__qualname__ if isinstance(kind, type) and not typing.get_args(kind) else str(kind)


def _check_value_type(kind: Any) -> None:  # noqa: ANN401  # as above
    owner = typing.get_origin(kind) or kind
    if owner in (Any, object) or isinstance(owner, enum.EnumType):  # plain JSON, or singletons
        return
    is_collection = owner in (list, set, dict, Sequence, Mapping)
    if getattr(owner, "__hash__", None) is None and not is_collection:
        raise TypeError(
            f"codec: {_name(kind)} is mutable: make it frozen, as with @attrs.frozen or "
            "@dataclass(frozen=True)"
        )
    if getattr(owner, "__eq__", None) is object.__eq__ and not is_collection:
        raise TypeError(f"codec: {_name(kind)} does not compare by value: use @attrs.frozen")
    if isinstance(owner, type):
        check_declarations(owner)
    for argument in typing.get_args(kind):
        if argument not in (Ellipsis, type(None)):
            _check_value_type(argument)


def _problems(written: object, *, in_jsonb: bool) -> Iterator[str]:
    """Describe each part of a value that would not survive a round trip through JSON or JSONB."""
    if isinstance(written, str):
        yield from _problems_of_text(written, in_jsonb=in_jsonb)
    elif isinstance(written, float):
        if not abs(written) < (_JSONB_FLOAT_LIMIT if in_jsonb else float("inf")):
            yield "a float that is too large or not finite cannot be read back unchanged"
    elif isinstance(written, list | tuple):
        for item in written:
            yield from _problems(item, in_jsonb=in_jsonb)
    elif isinstance(written, dict):
        for key, item in written.items():
            if not isinstance(key, str):
                yield f"JSON keys must be strings, got {key!r:.60}"
            yield from _problems(key, in_jsonb=in_jsonb)
            yield from _problems(item, in_jsonb=in_jsonb)
    elif not isinstance(written, int | None):
        yield f"{written!r:.60} is not a JSON value"


def _problems_of_text(text: str, *, in_jsonb: bool) -> Iterator[str]:
    # The text is not quoted: it may be a secret.
    if in_jsonb and "\0" in text:
        yield "a string contains NUL, which JSONB cannot store"
    if not text.isascii() and any("\ud800" <= character <= "\udfff" for character in text):
        yield "a string contains a lone surrogate"
