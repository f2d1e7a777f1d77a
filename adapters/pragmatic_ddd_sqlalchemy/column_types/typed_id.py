"""A column type that stores an id of the user's own class as a string, an integer or a UUID."""

from typing import Any, NewType, cast

import sqlalchemy as sa

from pragmatic_ddd.application.inputs.arguments import safe_repr
from pragmatic_ddd.domain.events import MAX_ID_LENGTH
from pragmatic_ddd.domain.typed_ids import id_class
from pragmatic_ddd_sqlalchemy.errors import ColumnValueError
from pragmatic_ddd_sqlalchemy.tables import exact_text


class IdType[T](sa.types.TypeDecorator[T]):
    """Stores a typed id as text, ``BIGINT`` or ``Uuid``, and loads it as its class.

    Pass the id's class::

        id: orm.Mapped[OrderId] = orm.mapped_column(IdType(OrderId), primary_key=True)

    Queries accept an id, its plain value, or its text in an event's ``aggregate_id``.

    Args:
        kind: A subclass of ``str``, ``int`` or ``UUID``, or a frozen attrs class, dataclass or
            pydantic model with one field of such a type.

    Raises:
        TypeError: ``kind`` is not such a class.

    Notes:
        Text is a ``VARCHAR`` on MySQL and MariaDB, and ``TEXT`` elsewhere. On SQLite, an integer is
        an ``INTEGER``. SQLAlchemy's ``Uuid`` is ``UUID`` on PostgreSQL, and ``CHAR(32)`` on SQLite.
    """

    impl: Any = sa.Text  # each instance has its own
    cache_ok = True

    def __init__(self, kind: type[T]) -> None:
        given: object = kind
        if isinstance(given, NewType):
            raise TypeError(
                f"{kind.__name__} is a NewType, which needs no IdType: use the column type of its "
                "plain value, such as sa.String(40), sa.BigInteger or sa.Uuid"
            )
        described = id_class(given) if isinstance(given, type) else None
        if described is None or kind.__hash__ in (None, object.__hash__):
            raise TypeError(
                "kind must be a subclass of str, int or UUID, or a frozen value object with one "
                f"field that is annotated as one of them, got {safe_repr(kind)}"
            )
        super().__init__()
        self.kind = kind
        self._id_class = described
        if described.plain_type is str:
            self.impl = exact_text(MAX_ID_LENGTH)
        elif described.plain_type is int:
            # SQLite generates a key only for a column that is declared as INTEGER.
            self.impl = sa.BigInteger().with_variant(sa.Integer(), "sqlite")
        else:
            self.impl = sa.Uuid()

    @property
    def sort_key_function(self) -> Any:  # type: ignore[override]  # noqa: ANN401  # as in the base
        """A flush sorts rows by their keys, and value objects have no order."""
        return self._plain_value

    def coerce_compared_value(self, op: Any, value: object) -> Any:  # noqa: ANN401  # as above
        # A pattern for LIKE or startswith() is not a valid id.
        operators = sa.sql.operators
        takes_id = op in (operators.eq, operators.ne, operators.in_op, operators.not_in_op)
        is_pattern = type(value) is str and self._id_class.plain_type is str and not takes_id
        return self.impl if is_pattern else self

    def process_bind_param(self, value: T | None, dialect: sa.Dialect) -> object:
        return None if value is None else self._plain_value(value)

    def process_result_value(self, value: object, dialect: sa.Dialect) -> T | None:
        return None if value is None else cast("T", self._id_class.wrap(value))

    def __repr__(self) -> str:
        """Return the storage type for Alembic, so that migrations do not import the class."""
        if self._id_class.plain_type is int:
            return "sa.BigInteger().with_variant(sa.Integer(), 'sqlite')"
        return f"exact_text({MAX_ID_LENGTH})" if self._id_class.plain_type is str else "sa.Uuid()"

    def _plain_value(self, value: object) -> object:
        described = self._id_class
        name = self.kind.__qualname__
        if isinstance(value, self.kind):
            return described.unwrap(value)
        if type(value) is str:
            try:
                return described.unwrap(described.parse(value))
            except ValueError as error:
                raise ColumnValueError(name, f"{value!r:.60} is not valid: {error}") from error
        if isinstance(value, described.plain_type):
            return value
        raise ColumnValueError(name, f"expected an id of this class, got {safe_repr(value)}")
