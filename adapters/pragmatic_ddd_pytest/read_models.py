"""Rebuilds a read model with its aggregates in other orders, and compares the rows."""

import contextlib
import random
from collections.abc import Callable, Collection, Iterator, Sequence

import attrs
import sqlalchemy as sa

from pragmatic_ddd.application.event_origin import origin_of
from pragmatic_ddd.application.events.retries import error_line
from pragmatic_ddd.domain import DomainEvent
from pragmatic_ddd_pytest.durable import DurableDeliveries
from pragmatic_ddd_pytest.joining import sessions_joined_to
from pragmatic_ddd_pytest.rows import RecordedRows
from pragmatic_ddd_sqlalchemy.read_models.emptying import delete_rows

type _Row = tuple[str, dict[str, object]]  # the table's name, and the values
type _Order = tuple[int, ...]  # indexes of the events

_MAX_ORDERS = 12
_SHUFFLES = 100
_MAX_ROWS_SHOWN = 10


@attrs.frozen(kw_only=True)
class OrderCheck:
    """Implements ``OutboxTester.assert_order_independent``.

    Attributes:
        name: The read model's name.
        tables: Its tables.
        ignored: The columns that are not compared, as ``column`` or ``table.column``.
        events: Its events, in the test's order.
        rows: Provides the test's connection.
        new_deliveries: Returns a new consumer group, whose only subscriber is the read model.
    """

    name: str
    tables: Sequence[sa.Table]
    ignored: Collection[str]
    events: Sequence[DomainEvent]
    rows: RecordedRows
    new_deliveries: Callable[[], DurableDeliveries]

    def run(self) -> None:
        """Raise ``AssertionError`` for the first order that fails or gives other rows."""
        __tracebackhide__ = True
        self._check_ignored()
        aggregates = [_aggregate_of(event) for event in self.events]
        if (count := len(set(aggregates))) < 2:  # noqa: PLR2004
            raise ValueError(
                f"read model {self.name!r} needs the events of at least two aggregates to have "
                f"another order, got {count}: commit more events after creating the tester"
            )
        original = tuple(range(len(self.events)))
        with self._shared_connection() as connection:
            expected = self._rebuild(connection, original)
            if difference := _difference(expected, self._rebuild(connection, original)):
                raise AssertionError(
                    f"read model {self.name!r} has other rows after each rebuild, even in the same "
                    f"order:\n{difference}"
                )
            for order in _other_orders(aggregates):
                if difference := _difference(expected, self._rebuild(connection, order)):
                    raise AssertionError(
                        f"read model {self.name!r} depends on the order between aggregates.\n"
                        f"{self._describe(order)}\n"
                        f"Rows in the test's order (-) and in this order (+):\n{difference}"
                    )

    def _check_ignored(self) -> None:
        known = {name for table in self.tables for column in table.c for name in _names_of(column)}
        if isinstance(self.ignored, str) or not known.issuperset(self.ignored):
            raise ValueError(f"ignore must list names from {sorted(known)}, got {self.ignored!r}")

    @contextlib.contextmanager
    def _shared_connection(self) -> Iterator[sa.Connection]:
        """Make the handlers use one transaction, so that a rebuild can be rolled back."""
        if self.rows.connection is not None:
            yield self.rows.connection
            return
        with self.rows.outbox_store.engine.connect() as connection, sessions_joined_to(connection):
            self.rows.connection = connection
            try:
                yield connection
            finally:
                self.rows.connection = None

    def _rebuild(self, connection: sa.Connection, order: _Order) -> list[_Row]:
        __tracebackhide__ = True
        with contextlib.closing(connection.begin_nested()):  # rolls back
            delete_rows(self.tables, connection)
            failure = self.new_deliveries().run_in_order([self.events[index] for index in order])
            if failure is not None:
                raise AssertionError(
                    f"read model {self.name!r} fails in a rebuild, at {_label(failure.event)}: "
                    f"{error_line(failure.error)}\n{self._describe(order)}"
                ) from failure.error
            return [row for table in self.tables for row in self._read(connection, table)]

    def _read(self, connection: sa.Connection, table: sa.Table) -> Iterator[_Row]:
        columns = [column for column in table.c if _names_of(column).isdisjoint(self.ignored)]
        for row in connection.execute(sa.select(table).order_by(*table.primary_key)).mappings():
            yield table.name, {column.name: _rounded(row[column]) for column in columns}

    def _describe(self, order: _Order) -> str:
        lines = [f"  #{index + 1} {_label(self.events[index])}" for index in order]
        return "\n".join(["The events, numbered as in the test, ran in this order:", *lines])


def _other_orders(aggregates: Sequence[str]) -> list[_Order]:
    """Return orders that keep each aggregate's own order, given the aggregate of each event."""
    indexes: dict[str, list[int]] = {}
    for index, aggregate in enumerate(aggregates):
        indexes.setdefault(aggregate, []).append(index)

    def one_after_another(names: Sequence[str]) -> _Order:
        return tuple(index for name in names for index in indexes[name])

    def interleaved(turns: Sequence[str]) -> _Order:
        remaining = {name: iter(own) for name, own in indexes.items()}
        return tuple(next(remaining[name]) for name in turns)

    names = list(indexes)
    # These two have any two events of different aggregates in both orders.
    orders = [one_after_another(names[::-1]), one_after_another(names)]
    generator = random.Random(0)  # noqa: S311  # seeded, so that a failure repeats
    for _ in range(_SHUFFLES):
        orders.append(one_after_another(generator.sample(names, len(names))))
        orders.append(interleaved(generator.sample(aggregates, len(aggregates))))
    original = interleaved(aggregates)
    return [order for order in dict.fromkeys(orders) if order != original][:_MAX_ORDERS]


def _difference(expected: Sequence[_Row], actual: Sequence[_Row]) -> str:
    """Return the differing rows as text. Values such as JSON cannot be hashed or sorted."""
    missing = []
    extra = list(actual)
    for row in expected:
        if row in extra:
            extra.remove(row)
        else:
            missing.append(row)
    lines = []
    for sign, rows in (("-", missing), ("+", extra)):
        for table, values in rows[:_MAX_ROWS_SHOWN]:
            listed = ", ".join(f"{name}={value!r}" for name, value in values.items())
            lines.append(f"  {sign} {table}({listed})")
        if len(rows) > _MAX_ROWS_SHOWN:
            lines.append(f"  {sign} and {len(rows) - _MAX_ROWS_SHOWN} more")
    if lines:
        lines.append("If only generated ids or timestamps differ, list those columns in ignore=.")
    return "\n".join(lines)


def _names_of(column: sa.Column[object]) -> set[str]:
    return {column.name, f"{column.table.name}.{column.name}"}


def _rounded(value: object) -> object:
    """Drop a float's last digits, which depend on the order of additions."""
    return float(f"{value:.12g}") if isinstance(value, float) else value


def _aggregate_of(event: DomainEvent) -> str:
    message = origin_of(event)
    return f"{message.aggregate_type} {message.aggregate_id!r}" if message else event.aggregate_id


def _label(event: DomainEvent) -> str:
    return f"{type(event).__name__} of {_aggregate_of(event)}"
