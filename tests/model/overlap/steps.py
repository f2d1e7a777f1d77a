"""Describes the statements of an operation by the tables that they use.

Two schedules are equivalent if they differ only in whether an independent step runs before or after
the other operation. The description errs toward dependence: a statement that changes or locks any
row counts as changing every table that it names.
"""

import functools
import re
from collections.abc import Collection, Iterable

import attrs

_TABLE = re.compile(r"\b(?:durable|outbox|overlap)_\w+")
_DATA_STATEMENT = re.compile(r"[\s(]*(SELECT|WITH|INSERT|UPDATE|DELETE)\b")
_LOCKING = re.compile(r"\b(INSERT|UPDATE|DELETE|SHARE)\b")
_ENDINGS = ("COMMIT", "ROLLBACK")


@attrs.frozen(kw_only=True)
class Step:
    """A statement that another transaction can affect or observe.

    Attributes:
        sql: Its text.
        uses: The tables that it names.
        locks: The tables in which it may change or lock rows.
        releases: The tables whose changes it makes visible, or whose locks it ends.
    """

    sql: str
    uses: frozenset[str] = frozenset()
    locks: frozenset[str] = frozenset()
    releases: frozenset[str] = frozenset()

    def is_independent_of(self, others: Iterable["Step"]) -> bool:
        """Return whether both orders of this step and a whole operation give the same result."""
        return all(
            self.uses.isdisjoint(other.locks) and self.releases.isdisjoint(other.uses)
            for other in others
        )

    def __str__(self) -> str:
        return f"{' '.join(self.sql.split())[:60]:60}  {' '.join(sorted(self.uses))}".rstrip()


class StepReader:
    """Turns the statements of one thread into steps."""

    def __init__(self, tables: Collection[str]) -> None:
        self._tables = frozenset(tables)
        self._locked: frozenset[str] = frozenset()

    def read(self, sql: str, *, is_in_transaction: bool) -> Step | None:
        """Return ``None`` for a session setting, or the end of a transaction without locks."""
        if sql in _ENDINGS:
            released = self._locked
            self._locked = frozenset()
            return Step(sql=sql, releases=released) if released else None
        names, is_locking = _parse(sql)
        uses = names & self._tables
        if not uses:
            return None
        if not is_locking:
            return Step(sql=sql, uses=uses)
        if not is_in_transaction:
            return Step(sql=sql, uses=uses, locks=uses, releases=uses)
        self._locked |= uses
        return Step(sql=sql, uses=uses, locks=uses)


@functools.cache
def _parse(sql: str) -> tuple[frozenset[str], bool]:
    names = _TABLE.findall(sql) if _DATA_STATEMENT.match(sql) else ()
    return frozenset(names), _LOCKING.search(sql) is not None
