"""A query whose result is read by pages, or scrolled through.

query = OrderedQuery(
    sa.select(orders.c.id, orders.c.total),
    Keyset([orders.c.placed_at.desc(), orders.c.id]),
    lambda row: OrderSummary(order_id=row.id, total=row.total),
)
query.page(session, PageRequest(number=3), where=orders.c.total > 100)
query.scroll(session, after=position, limit=50)

A total order of a result, and the condition that a row comes behind another one.

    newest_first = Keyset([orders.c.placed_at.desc(), orders.c.id])

    uniform, without NULLs    a >= :a AND (a, b) > (:a, :b)
    mixed, or with NULLs      a >= :a AND (a > :a OR a = :a AND (b < :b OR ...))

The first comparison is implied by the rest. It is there for databases that find no range of an
index in the rest: MariaDB in the first form, PostgreSQL in the second.
"""

import hashlib
import itertools
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, Generic, Self, TypeVar

import attrs
import sqlalchemy as sa
from sqlalchemy.orm import Session
from sqlalchemy.sql import operators

from pragmatic_ddd.application.arguments import check_count, check_type, is_callable, of_type
from pragmatic_ddd.errors import ScrollPositionError
from pragmatic_ddd.ports import PageRequest, PageResult, ScrollPosition, ScrollResult, ScrollValue
from pragmatic_ddd_sqlalchemy.dialects.mysql import is_mariadb
from pragmatic_ddd_sqlalchemy.errors import lost_races_told, translated

RowT = TypeVar("RowT")

Condition = sa.ColumnElement[bool]

_NULLS = {operators.nulls_first_op: True, operators.nulls_last_op: False}
_DIRECTIONS = {operators.desc_op: True, operators.asc_op: False}
_ROUNDING = frozenset({"round", "truncate", "floor", "ceil", "ceiling"})
_ROUNDED = (
    "keys: {} is {}, which come back rounded, so that rows would be missed or met twice: sort by "
    "whole numbers, or by an ExactDecimalType"
)


@attrs.frozen(eq=False, kw_only=True)
class SortKey:
    """A column or an expression, its direction, and where its NULLs stand.

    Attributes:
        column: What is compared.
        is_descending: Whether the greatest value comes first.
        nulls_first: Where NULLs stand; ``None`` where there are none.
    """

    column: sa.ColumnElement[Any]  # of whatever type
    is_descending: bool = False
    nulls_first: bool | None = None

    @classmethod
    def of(cls, expression: sa.SQLColumnExpression[Any]) -> Self:
        """Read what ``order_by`` would take, such as ``column.desc().nulls_last()``.

        Raises:
            TypeError: It is no column, or one of floats, which come back rounded.
            ValueError: It may be NULL, and does not say where NULLs stand.
        """
        # Any: what was given is checked below; an attribute that is mapped has its column inside.
        element: Any = getattr(expression, "expression", expression)
        is_descending, nulls_first = False, None
        while isinstance(element, sa.UnaryExpression) and element.modifier is not None:
            is_descending = _DIRECTIONS.get(element.modifier, is_descending)
            nulls_first = _NULLS.get(element.modifier, nulls_first)
            element = element.element
        check_type("keys", element, sa.ColumnElement)
        if isinstance(element.type, sa.Float):
            raise TypeError(_ROUNDED.format(element, "of floats"))
        if nulls_first is None and not (isinstance(element, sa.Column) and not element.nullable):
            raise ValueError(
                f"keys: {element} may be NULL: say .nulls_first() or .nulls_last(), or sort by a "
                "column that is NOT NULL"
            )
        return cls(column=element, is_descending=is_descending, nulls_first=nulls_first)

    @property
    def text(self) -> str:
        """What it is, in words that are the same in each process."""
        compiled = self.column.compile()
        nulls = {None: "", True: " nulls first", False: " nulls last"}[self.nulls_first]
        direction = "desc" if self.is_descending else "asc"
        return f"{compiled} {sorted(compiled.params.items())} {direction}{nulls}"

    def check_exact(self, dialect: sa.Dialect) -> None:
        """Refuse what a database gives back rounded, but compares as it is.

        Raises:
            TypeError: It is a ``Numeric`` on SQLite, which has only floats for them; or a
                quotient on MySQL, which compares more places of it than it gives back.
        """
        kind = self.column.type.dialect_impl(dialect)
        if dialect.name == "sqlite" and isinstance(kind, sa.Numeric):
            raise TypeError(_ROUNDED.format(self.column, "of floats on SQLite"))
        if dialect.name == "mysql" and not is_mariadb(dialect) and _divides(self.column):
            raise TypeError(
                f"keys: {self.column} has a quotient or an average, which MySQL gives back "
                "rounded, so that rows would be missed or met twice: name its places, as in "
                "cast(key, Numeric(20, 6))"
            )

    def order_by(self) -> Iterator[sa.ColumnElement[Any]]:
        """Yield what ``order_by`` takes on every database.

        By itself each has NULLs elsewhere, and not all know NULLS FIRST.
        """
        if self.nulls_first is not None:
            is_null = self.column.is_(None)
            yield is_null.desc() if self.nulls_first else is_null
        yield self.column.desc() if self.is_descending else self.column.asc()

    def behind(self, value: ScrollValue) -> Condition:
        """Return the condition that a row comes behind that value."""
        if value is None:
            return self.column.is_not(None) if self.nulls_first else sa.false()
        found = self.literal(value)
        behind = self.column < found if self.is_descending else self.column > found
        return sa.or_(behind, self.column.is_(None)) if self.nulls_first is False else behind

    def at(self, value: ScrollValue) -> Condition:
        """Return the condition that a row has that value."""
        return self.column.is_(None) if value is None else self.column == self.literal(value)

    def not_before(self, value: ScrollValue) -> Condition:
        """Return the condition that a row has that value or comes behind it; without NULLs."""
        found = self.literal(value)
        return self.column <= found if self.is_descending else self.column >= found

    def literal(self, value: ScrollValue) -> sa.ColumnElement[Any]:
        """Return a value as one of the column's type."""
        return sa.literal(value, self.column.type)


def _divides(element: object) -> bool:
    """Say whether its value comes of a division or an average whose places nothing settles."""
    if isinstance(element, sa.ColumnClause):  # that of a subquery stands for an expression
        return any(_divides(one) for one in element.base_columns if one is not element)
    if isinstance(element, sa.Select):
        return any(map(_divides, element.selected_columns))
    if isinstance(element, sa.Over):
        return _divides(element.element)
    if isinstance(element, sa.Cast) or not isinstance(element, sa.ClauseElement):
        return False
    function = element.name.lower() if isinstance(element, sa.Function) else None
    if function in _ROUNDING or isinstance(getattr(element, "type", None), sa.Boolean):
        return False
    is_quotient = function == "avg" or getattr(element, "operator", None) is operators.truediv
    return is_quotient or any(map(_divides, element.get_children()))


def _sort_keys(keys: Iterable[sa.SQLColumnExpression[Any]]) -> tuple[SortKey, ...]:
    check_type("keys", keys, Iterable)
    return tuple(SortKey.of(key) for key in keys)


@attrs.frozen(eq=False)
class Keyset:
    """Sort keys, of which no two rows have the same.

    Attributes:
        keys: Columns or expressions, as ``order_by`` takes them: ``.desc()``, ``.nulls_last()``.
            Among them are all columns of a primary key, or of a UNIQUE constraint that are
            NOT NULL; the last one as a rule, the tie-breaker.
        is_unique: Your word that no two rows have the same keys, where that does not show: in a
            view, or in a query that groups. Rows of a join may have a primary key in common.

    Raises:
        TypeError: One is no column, or one of floats.
        ValueError: One may be NULL, and does not say where NULLs stand; or two rows might have
            the same.
    """

    keys: tuple[SortKey, ...] = attrs.field(converter=_sort_keys)
    is_unique: bool = attrs.field(default=False, kw_only=True)
    _order: str = attrs.field(init=False, repr=False)

    def __attrs_post_init__(self) -> None:
        if not self.keys:
            raise ValueError("keys = []: at least one")
        if not self.is_unique and not _identify_a_row(self.keys):
            named = ", ".join(str(key.column) for key in self.keys)
            raise ValueError(
                f"keys: two rows may have the same {named}: add the primary key as the last one, "
                "or say is_unique=True if you know that it is"
            )

    @_order.default
    def _digest(self) -> str:
        text = ", ".join(key.text for key in self.keys)
        return hashlib.sha256(text.encode()).hexdigest()[:16]

    def order_by(self) -> list[sa.ColumnElement[Any]]:
        """Return what ``order_by`` takes."""
        return [element for key in self.keys for element in key.order_by()]

    def columns(self) -> list[sa.Label[Any]]:
        """Return what to select beside a row to know its position."""
        return [key.column.label(f"_key_{number}") for number, key in enumerate(self.keys)]

    def check_exact(self, dialect: sa.Dialect) -> None:
        """Refuse keys that a database gives back rounded.

        Raises:
            TypeError: One is a ``Numeric`` on SQLite, or a quotient on MySQL.
        """
        for key in self.keys:
            key.check_exact(dialect)

    def position(self, values: Sequence[ScrollValue]) -> ScrollPosition:
        """Return the position behind the row that has these keys.

        Raises:
            TypeError: A value does not compare exactly.
            ValueError: One is NULL, against what its column said.
        """
        for key, value in zip(self.keys, values, strict=True):
            if value is None and key.nulls_first is None:
                raise ValueError(
                    f"{key.column} is NULL, as in an outer join: say .nulls_first() or "
                    ".nulls_last()"
                )
        return ScrollPosition(order=self._order, values=tuple(values))

    def behind(self, position: ScrollPosition) -> Condition:
        """Return the condition that a row comes behind a position.

        Raises:
            ScrollPositionError: It is one of another order.
            TypeError: It is no position.
        """
        check_type("position", position, ScrollPosition)
        values = position.values
        if position.order != self._order or len(values) != len(self.keys):
            named = ", ".join(str(key.column) for key in self.keys)
            raise ScrollPositionError(f"it is of another order than by {named}")
        first = self.keys[0]
        if len(self.keys) == 1:
            return first.behind(values[0])
        behind = self._row_behind(values) if self._is_uniform else self._one_behind(values)
        if first.nulls_first is not None:
            return behind
        return sa.and_(first.not_before(values[0]), behind)

    @property
    def _is_uniform(self) -> bool:
        directions = {key.is_descending for key in self.keys}
        return len(directions) == 1 and all(key.nulls_first is None for key in self.keys)

    def _row_behind(self, values: Sequence[ScrollValue]) -> Condition:
        row = sa.tuple_(*(key.column for key in self.keys))
        found = sa.tuple_(
            *(key.literal(value) for key, value in zip(self.keys, values, strict=True))
        )
        return row < found if self.keys[0].is_descending else row > found

    def _one_behind(self, values: Sequence[ScrollValue]) -> Condition:
        """Compare key by key: it is the first one that differs that counts."""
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
        {column.key for column in unique} <= {one.key for one in columns if one.table is table}
        for table in (column.table for column in columns)
        for unique in _unique_columns(table)
    )


def _unique_columns(table: Any) -> list[list[sa.Column[Any]]]:  # noqa: ANN401  # whatever is in FROM
    constraints = (
        constraint.columns
        for constraint in getattr(table, "constraints", ())
        if isinstance(constraint, sa.UniqueConstraint)
    )
    indexes = (index.columns for index in getattr(table, "indexes", ()) if index.unique)
    unique = (list(columns) for columns in (table.primary_key, *constraints, *indexes))
    return [columns for columns in unique if columns]


AnyRow = sa.Row[Any]  # of whatever columns
_Keys = tuple[Any, ...]


def _all_rows(_: object, attribute: "attrs.Attribute[Any]", value: sa.Select[Any]) -> None:
    """Refuse what pages and parts would pass over, or what the sort keys would change."""
    for what, is_there in (
        ("LIMIT or OFFSET", not value.compare(value.limit(None).offset(None).fetch(None))),
        ("DISTINCT", value.compare(value.distinct())),
    ):
        if is_there:
            raise ValueError(f"{attribute.name} has {what}: select from its subquery() instead")


@attrs.frozen(eq=False)
class OrderedQuery(Generic[RowT]):
    """A statement, its order, and what is made of its rows.

    Holds no session: make it once. With an ``AsyncSession``, ``await
    session.run_sync(query.page, request)``.

    Attributes:
        statement: A SELECT without LIMIT, OFFSET and DISTINCT; an ORDER BY that it has is
            replaced. One that groups is scrolled through as a subquery, by the columns of that.
        order: By what it is sorted.
        project: Called with each row; what it returns is in the results.

    Raises:
        TypeError: Something else was given than is asked for.
        ValueError: The statement has LIMIT, OFFSET or DISTINCT: make a subquery of it.
    """

    statement: sa.Select[Any] = attrs.field(validator=[of_type(sa.Select), _all_rows])
    order: Keyset = attrs.field(validator=of_type(Keyset))
    project: Callable[[AnyRow], RowT] = attrs.field(validator=is_callable())

    def page(
        self,
        session: Session | sa.Connection,
        request: PageRequest,
        *,
        where: Condition | None = None,
    ) -> PageResult[RowT]:
        """Return one page; an empty one behind the end.

        Args:
            session: Where to ask.
            request: Which page.
            where: Which rows, of those of the statement; ``None``: all.

        Raises:
            OutboxStoreError: The database failed.
            TypeError: Something else was given than is asked for; nothing was asked.
            ValueError: Two rows have the same sort keys, or one is NULL that should not.
        """
        check_type("request", request, PageRequest)
        statement = self._where(where)
        with translated(), lost_races_told():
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
        """Return the next rows.

        Args:
            session: Where to ask.
            after: Where the part before ended; ``None``: from the start.
            limit: How many rows at most, at least 1.
            where: Which rows, of those of the statement: the same for each part; ``None``: all.

        Raises:
            OutboxStoreError: The database failed.
            ScrollPositionError: The position is one of another order; nothing was asked.
            TypeError: Something else was given than is asked for, or a sort key is a ``Numeric``
                on SQLite, where it is a float, or a quotient on MySQL, which rounds it.
            ValueError: Two rows have the same sort keys, or one is NULL that should not.
        """
        check_count("limit", limit)
        statement = self._where(where)
        if after is not None:
            statement = statement.where(self.order.behind(after))
        with translated(), lost_races_told():
            self.order.check_exact(_dialect(session, statement))
            rows, keys = self._rows(session, statement, limit)
        rows = rows[:limit]
        return ScrollResult(
            rows=tuple(self.project(row) for row in rows),
            position=self.order.position(keys[len(rows) - 1]) if rows else after,
            has_next=len(keys) > limit,
        )

    def _where(self, condition: Condition | None) -> sa.Select[Any]:
        if condition is None:
            return self.statement
        check_type("where", condition, sa.ColumnElement)
        return self.statement.where(condition)

    def _rows(
        self, session: Session | sa.Connection, statement: sa.Select[Any], limit: int
    ) -> tuple[Sequence[AnyRow], Sequence[_Keys]]:
        """Return one row more than asked for, if there is one, and the sort keys of all."""
        columns = self.order.columns()
        statement = statement.add_columns(*columns).order_by(None)
        statement = statement.order_by(*self.order.order_by()).limit(limit + 1)
        found = session.execute(statement).freeze()
        width = len(found().keys()) - len(columns)
        keys = [tuple(row)[width:] for row in found()]
        self._check_order(keys)
        return found().columns(*range(width)).all(), keys

    def _check_order(self, keys: Sequence[_Keys]) -> None:
        for one in keys:
            self.order.position(one)
        for one, following in itertools.pairwise(keys):
            if one == following:
                raise ValueError(
                    f"two rows have the sort keys {one!r}: some would be missed; sort also by "
                    "what tells them apart"
                )


def _dialect(session: Session | sa.Connection, statement: sa.Select[Any]) -> sa.Dialect:
    if isinstance(session, sa.Connection):
        return session.dialect
    # Of a connection: before the first one, MariaDB is not told from MySQL.
    return session.connection(bind_arguments={"clause": statement}).dialect


def _count(statement: sa.Select[Any]) -> sa.Select[Any]:
    rows = statement.order_by(None).subquery()
    return sa.select(sa.func.count()).select_from(rows)
