"""Lets the purge pass over the rows that an absent subscriber has not received.

A broker may delete such an event unread, and its row is then the last copy. The kept rows are the
oldest in the table, so a process remembers how far it has read them.
"""

import datetime as dt
import math
import time
from collections.abc import Callable, Sequence

import attrs
import sqlalchemy as sa

from pragmatic_ddd._misuse import MisuseLog
from pragmatic_ddd.application.background.deferral import is_deferrable
from pragmatic_ddd_sqlalchemy.durable.tables import standalone_tables
from pragmatic_ddd_sqlalchemy.errors import is_denied
from pragmatic_ddd_sqlalchemy.statements.table_access import has_tables
from pragmatic_ddd_sqlalchemy.statements.table_sql import database_time
from pragmatic_ddd_sqlalchemy.store.unreceived import (
    SentRow,
    Served,
    Window,
    absent_windows,
    read_sent,
    read_served,
)
from pragmatic_ddd_sqlalchemy.transactions import StoreTransactions

_misuse = MisuseLog(__name__)

_PAGE_SIZE = 1000
# The relay sends nothing during a purge, so it leaves the other pages to its next one.
_MAX_BACKGROUND_PAGES = 20
_RECHECK_SECONDS = 10.0
# A kept row may have been erased or received although its subscriber is still absent.
_REREAD_SECONDS = 86_400.0


@attrs.define(eq=False)
class _Search:
    """What one set of absent subscriptions keeps, and the last row that it is known to keep."""

    absent: frozenset[Served]
    windows: Sequence[Window]
    expires_at: float
    after: tuple[dt.datetime, int] | None = None


@attrs.define(eq=False)
class KeptRows:
    """The state of one store's purges."""

    transactions: StoreTransactions
    _search: _Search | None = attrs.field(default=None, init=False)
    _clear_until: float = attrs.field(default=-math.inf, init=False)
    _misuse: MisuseLog = attrs.field(factory=_misuse.scoped, init=False, repr=False)

    @property
    def had_absence(self) -> bool:
        """The last result of ``has_absence``."""
        return self._search is not None

    def has_absence(self, connection: sa.Connection, *, is_full_batch: bool = False) -> bool:
        """Return whether a subscription is absent, as far as this user may read the tables."""
        now = time.monotonic()
        if is_full_batch and now < self._clear_until:  # the catalog can be slow to read
            return False
        try:
            with connection.begin_nested():
                self._search = self._current_search(connection)
        except sa.exc.DBAPIError as error:
            if not is_denied(error):
                raise
            self._search = None
        self._clear_until = -math.inf if self.had_absence else now + _RECHECK_SECONDS
        return self.had_absence

    def purge_others(
        self,
        older_than: dt.timedelta,
        batch_size: int,
        delete: Callable[[Sequence[int], dt.datetime], int],
    ) -> int:
        """Pass ``delete`` the old rows that are not kept and the cutoff, and return its total."""
        if (search := self._search) is None:
            return 0
        outbox = self.transactions.table
        tables = standalone_tables(outbox.schema)
        now = self.transactions.read(lambda connection: database_time(connection, outbox))
        until = now - older_than

        def read(connection: sa.Connection) -> list[SentRow]:
            return read_sent(
                connection,
                outbox,
                tables,
                search.windows,
                after=search.after,
                until=until,
                limit=_PAGE_SIZE,
            )

        deleted = 0
        pages = 0
        while deleted < batch_size and not (pages >= _MAX_BACKGROUND_PAGES and is_deferrable()):
            pages += 1
            rows = self.transactions.read(read)
            others = [row for row in rows if not row.is_unreceived]
            chosen = others[: batch_size - deleted]
            count = delete([row.id for row in chosen], until) if chosen else 0
            deleted += count
            if count < len(chosen):  # another purge has them, or a policy protects them
                break
            next_other = others[count] if count < len(others) else None
            kept = [row for row in rows if row.is_unreceived]
            if passed := [row for row in kept if next_other is None or row < next_other]:
                search.after = passed[-1].sent_at, passed[-1].id
                self._warn()
            if len(rows) < _PAGE_SIZE:
                break
        return deleted

    def _current_search(self, connection: sa.Connection) -> _Search | None:
        outbox = self.transactions.table
        tables = standalone_tables(outbox.schema)
        if not has_tables([tables.subscriptions, tables.deliveries], connection):
            return None
        served = read_served(connection, tables)
        if not (absent := frozenset(row for row in served if row.is_absent)):
            return None
        known = self._search
        if known is not None and known.absent == absent and time.monotonic() < known.expires_at:
            return known
        windows = absent_windows(connection, outbox, tables, served)
        return _Search(absent, windows, time.monotonic() + _REREAD_SECONDS)

    def _warn(self) -> None:
        outbox = self.transactions.table
        self._misuse.once("kept-outbox-rows", outbox, every=_REREAD_SECONDS).warn(
            "the purge keeps old rows of %s, because a subscriber without a worker has not "
            "received them: start its worker, or remove it if it is retired. pragmatic-ddd status "
            "names it",
            outbox.fullname,
        )
