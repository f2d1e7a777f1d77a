"""Offset pagination and keyset scrolling over a totally ordered query.

Scrolling selects the rows after a position with one of two conditions::

    one direction, no NULLs       a >= :a AND (a, b) > (:a, :b)
    mixed directions, or NULLs    a >= :a AND (a > :a OR a = :a AND (b < :b OR ...))

The first comparison is redundant. It enables an index range scan, on MariaDB for the first form and
on PostgreSQL for the second.
"""

import hashlib
import itertools
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, Self

import attrs
import sqlalchemy as sa
from sqlalchemy.orm import Session
from sqlalchemy.sql import operators

from pragmatic_ddd._plain_text import short_repr
from pragmatic_ddd.application.inputs.arguments import check_count, check_type, is_callable, of_type
from pragmatic_ddd.errors import ScrollPositionError
from pragmatic_ddd.ports import PageRequest, PageResult, ScrollPosition, ScrollResult, ScrollValue
from pragmatic_ddd_sqlalchemy.backends.interfaces.user_columns import rounded_key_error
from pragmatic_ddd_sqlalchemy.backends.selection import find_backend
from pragmatic_ddd_sqlalchemy.errors import conflicts_translated, translated

Condition = sa.ColumnElement[bool]

_NULLS = {operators.nulls_first_op: True, operators.nulls_last_op: False}
_DIRECTIONS = {operators.desc_op: True, operators.asc_op: False}

AnyRow = sa.Row[Any]
_Keys = tuple[Any, ...]


@attrs.frozen(eq=False, kw_only=True)
class SortKey:
    """One sort expression with its direction and NULL ordering.

    Attributes:
        column: The column or expression.
        is_descending: Whether the greatest value comes first.
        nulls_first: Whether NULLs come first, or ``None`` if the column is NOT NULL.
    """

    column: sa.ColumnElement[Any]
    is_descending: bool = False
    nulls_first: bool | None = None

    @classmethod
    def of(cls, expression: sa.SQLColumnExpression[Any]) -> Self:
        """Parse an ``order_by`` argument, such as ``column.desc().nulls_last()``.

        Raises:
            TypeError: It is not a column expression, or it is a float, which is rounded when read.
            ValueError: It is nullable and has no NULL ordering.
        """
        # Unwrap a mapped attribute. The type is checked below.
        element: Any = getattr(expression, "expression", expression)
        is_descending, nulls_first = False, None
        while isinstance(element, sa.UnaryExpression) and element.modifier is not None:
            is_descending = _DIRECTIONS.get(element.modifier, is_descending)
            nulls_first = _NULLS.get(element.modifier, nulls_first)
            element = element.element
        check_type("keys", element, sa.ColumnElement)
        if isinstance(element.type, sa.Float):
            raise rounded_key_error(element, "a float")
        if nulls_first is None and not (isinstance(element, sa.Column) and not element.nullable):
            raise ValueError(
                f"keys: {element} may be NULL: add .nulls_first() or .nulls_last(), or sort by a "
                "NOT NULL column"
            )
        return cls(column=element, is_descending=is_descending, nulls_first=nulls_first)

    @property
    def text(self) -> str:
        """A description of the key that is identical in every process."""
        compiled = self.column.compile()
        nulls = {None: "", True: " nulls first", False: " nulls last"}[self.nulls_first]
        direction = "desc" if self.is_descending else "asc"
        return f"{compiled} {sorted(compiled.params.items())} {direction}{nulls}"

    def check_exact(self, dialect: sa.Dialect) -> None:
        """Reject a key that the database compares more precisely than it returns it.

        Raises:
            TypeError: The key is a ``Numeric`` on SQLite, which stores it as a float, or a quotient
                on MySQL.
        """
        if backend := find_backend(dialect.name):  # pagination also works on other databases
            backend.user_columns.check_sort_key(self.column, dialect)

    def order_by(self) -> Iterator[sa.ColumnElement[Any]]:
        """Yield portable ``order_by`` arguments.

        Databases differ in their default NULL ordering, and not all support NULLS FIRST.
        """
        if self.nulls_first is not None:
            is_null = self.column.is_(None)
            yield is_null.desc() if self.nulls_first else is_null
        yield self.column.desc() if self.is_descending else self.column.asc()

    def behind(self, value: ScrollValue) -> Condition:
        """Return the condition that a row sorts after the value."""
        if value is None:
            return self.column.is_not(None) if self.nulls_first else sa.false()
        found = self.literal(value)
        behind = self.column < found if self.is_descending else self.column > found
        return sa.or_(behind, self.column.is_(None)) if self.nulls_first is False else behind

    def at(self, value: ScrollValue) -> Condition:
        """Return the condition that a row has that value."""
        return self.column.is_(None) if value is None else self.column == self.literal(value)

    def not_before(self, value: ScrollValue) -> Condition:
        """Return the condition that a row sorts at or after the value, for a NOT NULL key."""
        found = self.literal(value)
        return self.column <= found if self.is_descending else self.column >= found

    def literal(self, value: ScrollValue) -> sa.ColumnElement[Any]:
        """Bind a value with the column's type."""
        return sa.literal(value, self.column.type)


def _sort_keys(keys: Iterable[sa.SQLColumnExpression[Any]]) -> tuple[SortKey, ...]:
    check_type("keys", keys, Iterable)
    return tuple(SortKey.of(key) for key in keys)


@attrs.frozen(eq=False)
class Keyset:
    """Sort keys that define a total order: no two rows have the same values.

    For the most expensive orders first::

        Keyset([Order.total.desc(), Order.id])

    Sort by immutable columns, because a row whose key changes can repeat or be skipped. Index the
    keys in their sort directions.

    Attributes:
        keys: Columns or expressions as for ``order_by``, optionally with ``.desc()`` or
            ``.nulls_last()``. They must include all columns of a primary key or of a UNIQUE
            constraint on NOT NULL columns, usually last as the tie-breaker.
        is_unique: Declares that the keys are unique when the schema does not show it, as in a view
            or a grouped query. Note that the rows of a join can share a primary key.

    Raises:
        TypeError: A key is not a column expression, or is a float.
        ValueError: A nullable key has no NULL ordering, or the keys may not be unique.

    Notes:
        With mixed directions or nullable keys, the index narrows the search by the first key only.

        For decimals on SQLite, use ``ExactDecimalType``. On MySQL, cast a quotient or an average to
        ``Numeric``, which is not checked in raw SQL or views.
    """

    keys: tuple[SortKey, ...] = attrs.field(converter=_sort_keys)
    is_unique: bool = attrs.field(default=False, kw_only=True)
    _order: str = attrs.field(init=False, repr=False)

    def __attrs_post_init__(self) -> None:
        if not self.keys:
            raise ValueError("keys must contain at least one column, got none")
        if not self.is_unique and not _identify_a_row(self.keys):
            named = ", ".join(str(key.column) for key in self.keys)
            raise ValueError(
                f"keys: two rows may have the same {named}: add the primary key as the last key, "
                "or pass is_unique=True if the keys are known to be unique"
            )

    @_order.default
    def _digest(self) -> str:
        text = ", ".join(key.text for key in self.keys)
        return hashlib.sha256(text.encode()).hexdigest()[:16]

    def order_by(self) -> list[sa.ColumnElement[Any]]:
        """Return the arguments for ``Select.order_by``."""
        return [element for key in self.keys for element in key.order_by()]

    def columns(self) -> list[sa.Label[Any]]:
        """Return the extra columns to select in order to get a row's position."""
        return [key.column.label(f"_key_{number}") for number, key in enumerate(self.keys)]

    def check_exact(self, dialect: sa.Dialect) -> None:
        """Reject keys that the database rounds when they are read.

        Raises:
            TypeError: A key is a ``Numeric`` on SQLite, or a quotient on MySQL.
        """
        for key in self.keys:
            key.check_exact(dialect)

    def position(self, values: Sequence[ScrollValue]) -> ScrollPosition:
        """Return the position after the row with these key values.

        Raises:
            TypeError: A value cannot be compared exactly.
            ValueError: A value is NULL although its column is NOT NULL.
        """
        for key, value in zip(self.keys, values, strict=True):
            if value is None and key.nulls_first is None:
                raise ValueError(
                    f"{key.column} is NULL, possibly because of an outer join: add .nulls_first() "
                    "or .nulls_last()"
                )
        return ScrollPosition(order=self._order, values=tuple(values))

    def behind(self, position: ScrollPosition) -> Condition:
        """Return the condition that a row sorts after a position.

        Raises:
            ScrollPositionError: The position belongs to a different sort order.
            TypeError: ``position`` is not a ``ScrollPosition``.
        """
        check_type("position", position, ScrollPosition)
        values = position.values
        if position.order != self._order or len(values) != len(self.keys):
            named = ", ".join(str(key.column) for key in self.keys)
            raise ScrollPositionError(f"it belongs to a different sort order, expected {named}")
        first = self.keys[0]
        if len(self.keys) == 1:
            return first.behind(values[0])
        behind = (
            self._after_as_tuple(values) if self._is_uniform else self._after_key_by_key(values)
        )
        if first.nulls_first is not None:
            return behind
        return sa.and_(first.not_before(values[0]), behind)

    @property
    def _is_uniform(self) -> bool:
        directions = {key.is_descending for key in self.keys}
        return len(directions) == 1 and all(key.nulls_first is None for key in self.keys)

    def _after_as_tuple(self, values: Sequence[ScrollValue]) -> Condition:
        row = sa.tuple_(*(key.column for key in self.keys))
        found = sa.tuple_(
            *(key.literal(value) for key, value in zip(self.keys, values, strict=True))
        )
        return row < found if self.keys[0].is_descending else row > found

    def _after_key_by_key(self, values: Sequence[ScrollValue]) -> Condition:
        """Compare key by key. The first key that differs decides."""
        *others, last = zip(self.keys, values, strict=True)
        behind = last[0].behind(last[1])
        for key, value in reversed(others):
            behind = sa.or_(key.behind(value), sa.and_(key.at(value), behind))
        return behind


def _identify_a_row(keys: Sequence[SortKey]) -> bool:
    columns = [
        key.column for key in keys if isinstance(key.column, sa.Column) and key.nulls_first is None
    ]
    return any(
        {column.key for column in unique}
        <= {column.key for column in columns if column.table is table}
        for table in (column.table for column in columns)
        for unique in _unique_columns(table)
    )


def _unique_columns(table: Any) -> list[list[sa.Column[Any]]]:  # noqa: ANN401  # any FROM clause
    constraints = (
        constraint.columns
        for constraint in getattr(table, "constraints", ())
        if isinstance(constraint, sa.UniqueConstraint)
    )
    indexes = (index.columns for index in getattr(table, "indexes", ()) if index.unique)
    unique = (list(columns) for columns in (table.primary_key, *constraints, *indexes))
    return [columns for columns in unique if columns]


def _check_no_limit_or_distinct(
    _: object, attribute: "attrs.Attribute[Any]", value: sa.Select[Any]
) -> None:
    """Reject clauses that pagination would override or that the added sort keys would affect."""
    for clause, is_present in (
        ("LIMIT or OFFSET", not value.compare(value.limit(None).offset(None).fetch(None))),
        ("DISTINCT", value.compare(value.distinct())),
    ):
        if is_present:
            raise ValueError(f"{attribute.name} has {clause}: select from its subquery() instead")


def _check_max_size(_: object, attribute: "attrs.Attribute[Any]", value: int | None) -> None:
    if value is not None:
        check_count(attribute.name, value)


@attrs.frozen(eq=False)
class OrderedQuery[RowT]:
    """A SELECT with a total order and a row mapper, for pagination and scrolling.

    It holds no session, so create it once and reuse it::

        newest = OrderedQuery(sa.select(Order), Keyset([Order.id.desc()]), lambda row: row.Order)

        with app.session() as session:
            first = newest.scroll(session, limit=20)
            second = newest.scroll(session, after=first.position, limit=20)
            numbered = newest.page(session, PageRequest(number=2, size=20))

    With ``page``, later pages get slower, and concurrent writes can repeat or skip rows. The total
    comes from a separate statement, which may see newer rows. ``scroll`` stays fast, and returns
    each row that exists throughout exactly once, but only goes forward. To give clients its
    position as a cursor, use ``ScrollPositionSigner``.

    With an ``AsyncSession``, call ``await session.run_sync(query.page, request)``.

    Attributes:
        statement: A SELECT without LIMIT, OFFSET or DISTINCT. Its ORDER BY is replaced. To scroll
            through a grouped query, make it a subquery and sort by the subquery's columns.
        order: The sort keys.
        project: Converts each row into a result item.
        max_size: The largest page size or scroll limit to accept. By default there is none.

    Raises:
        TypeError: An argument has the wrong type.
        ValueError: ``max_size`` is less than 1, or the statement has LIMIT, OFFSET or DISTINCT.
            Select from its subquery instead.
    """

    statement: "sa.Select[*tuple[Any, ...]]" = attrs.field(
        validator=[of_type(sa.Select), _check_no_limit_or_distinct]
    )
    order: Keyset = attrs.field(validator=of_type(Keyset))
    project: Callable[[AnyRow], RowT] = attrs.field(validator=is_callable())
    max_size: int | None = attrs.field(default=None, kw_only=True, validator=_check_max_size)

    def page(
        self,
        session: Session | sa.Connection,
        request: PageRequest,
        *,
        where: Condition | None = None,
    ) -> PageResult[RowT]:
        """Return one page. Pages past the end are empty.

        Args:
            session: The session or connection to query.
            request: The page to return.
            where: An additional filter.

        Raises:
            OutboxStoreError: The database failed.
            TypeError: An argument has the wrong type. No query was run.
            ValueError: The size exceeds ``max_size``, two rows have the same sort keys, or a
                NOT NULL key is NULL.
        """
        check_type("request", request, PageRequest)
        self._check_size("size", request.size)
        statement = self._where(where)
        with translated(), conflicts_translated():
            rows, _ = self._rows(session, statement.offset(request.offset), request.size)
            is_last = len(rows) <= request.size
            total: int | None = None
            if request.with_total and is_last and (rows or request.number == 1):
                total = request.offset + len(rows)
            elif request.with_total:
                total = session.scalar(_count(statement))
        return PageResult(
            rows=tuple(self.project(row) for row in rows[: request.size]),
            number=request.number,
            size=request.size,
            has_next=not is_last,
            total=total,
        )

    def scroll(
        self,
        session: Session | sa.Connection,
        *,
        after: ScrollPosition | None = None,
        limit: int,
        where: Condition | None = None,
    ) -> ScrollResult[RowT]:
        """Return the rows after a position.

        Args:
            session: The session or connection to query.
            after: The position from the previous result, or ``None`` to start at the beginning.
            limit: The maximum number of rows, at least 1.
            where: An additional filter. Use the same one for every call of a scroll.

        Raises:
            OutboxStoreError: The database failed.
            ScrollPositionError: The position belongs to a different sort order. No query was run.
            TypeError: An argument has the wrong type, or a sort key is inexact: a ``Numeric`` on
                SQLite or a quotient on MySQL.
            ValueError: The limit exceeds ``max_size``, two rows have the same sort keys, or a
                NOT NULL key is NULL.
        """
        check_count("limit", limit)
        self._check_size("limit", limit)
        statement = self._where(where)
        if after is not None:
            statement = statement.where(self.order.behind(after))
        with translated(), conflicts_translated():
            self.order.check_exact(_dialect(session, statement))
            rows, keys = self._rows(session, statement, limit)
        rows = rows[:limit]
        return ScrollResult(
            rows=tuple(self.project(row) for row in rows),
            position=self.order.position(keys[len(rows) - 1]) if rows else after,
            has_next=len(keys) > limit,
        )

    def _check_size(self, name: str, size: int) -> None:
        if self.max_size is not None and size > self.max_size:
            raise ValueError(f"{name} = {size}: must be at most {self.max_size}")

    def _where(self, condition: Condition | None) -> sa.Select[Any]:
        if condition is None:
            return self.statement
        check_type("where", condition, sa.ColumnElement)
        return self.statement.where(condition)

    def _rows(
        self, session: Session | sa.Connection, statement: sa.Select[Any], limit: int
    ) -> tuple[Sequence[AnyRow], Sequence[_Keys]]:
        """Return up to ``limit + 1`` rows and their sort keys."""
        columns = self.order.columns()
        statement = statement.add_columns(*columns).order_by(None)
        statement = statement.order_by(*self.order.order_by()).limit(limit + 1)
        found = session.execute(statement).freeze()
        width = len(found().keys()) - len(columns)
        keys = [tuple(row)[width:] for row in found()]
        self._check_order(keys)
        return found().columns(*range(width)).all(), keys

    def _check_order(self, keys: Sequence[_Keys]) -> None:
        for row_keys in keys:
            self.order.position(row_keys)
        for row_keys, following in itertools.pairwise(keys):
            if row_keys == following:
                raise ValueError(
                    f"two rows have the sort keys {short_repr(row_keys)}, so rows would be "
                    "skipped: add a key that distinguishes them"
                )


def _dialect(session: Session | sa.Connection, statement: sa.Select[Any]) -> sa.Dialect:
    if isinstance(session, sa.Connection):
        return session.dialect
    # The dialect can distinguish MariaDB from MySQL only after it has connected.
    return session.connection(bind_arguments={"clause": statement}).dialect


def _count(statement: sa.Select[Any]) -> sa.Select[Any]:
    rows = statement.order_by(None).subquery()
    return sa.select(sa.func.count()).select_from(rows)
