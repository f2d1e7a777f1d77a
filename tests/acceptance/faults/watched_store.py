"""The library's outbox store, wrapped with failpoints around every step.

    <verb>.before ──▶ statements (claim.locked once rows are locked) ──▶ <verb>.uncommitted
                              COMMIT ──▶ <verb>.committed ──▶ <verb>.after

Verbs: ``insert``, ``claim``, ``mark``, ``release``, ``retry``, ``dead``, ``replay``, ``skip``,
``reschedule``, ``purge``. A transaction of the application passes ``commit.uncommitted`` and
``commit.committed``; the insert is part of it.

On PostgreSQL, a result is normally one autocommitted statement, which does not pass
``<verb>.uncommitted``. A process with a trap there gets an engine that requires transactions.
"""

import datetime as dt
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import attrs
import sqlalchemy as sa

from pragmatic_ddd.application.background.deferral import is_deferrable
from pragmatic_ddd.ports.outbox_message import (
    Backlog,
    ClaimedMessage,
    Delivered,
    FailedTry,
    OutboxMessage,
    Reservation,
    StoredMessage,
)
from pragmatic_ddd_sqlalchemy import SqlAlchemyOutboxStore
from pragmatic_ddd_sqlalchemy.backends.connection_options import reads_only
from pragmatic_ddd_sqlalchemy.backends.interfaces.outbox import Locked
from pragmatic_ddd_sqlalchemy.store.claims import Claimer
from tests.acceptance.faults.diary import Diary
from tests.acceptance.faults.failpoints import Failpoints

_OF_THE_APPLICATION = "commit"
_RESULT_VERBS = ("mark", "release", "retry", "dead")


@attrs.define(eq=False)
class _WatchedClaimer(Claimer):
    """Passes ``claim.locked`` between locking at least one row and updating it."""

    failpoints: Failpoints = attrs.field(kw_only=True)

    def _take(
        self,
        connection: sa.Connection,
        locked: Locked,
        started: float,
        lease_seconds: float,
        confirmed: str,
    ) -> list[ClaimedMessage]:
        if locked.rows:
            self.failpoints.fire("claim.locked")
        return super()._take(connection, locked, started, lease_seconds, confirmed)


@attrs.define(eq=False)
class WatchedStore(SqlAlchemyOutboxStore):
    """Notes every claim in the diary before its holder learns of it.

    Attributes:
        failpoints: Of this process.
        diary: Of the run.
    """

    failpoints: Failpoints = attrs.field(kw_only=True)
    diary: Diary = attrs.field(kw_only=True)
    _now: threading.local = attrs.field(factory=threading.local, init=False)

    def __attrs_post_init__(self) -> None:
        super().__attrs_post_init__()
        dialect = self.engine.dialect
        do_commit = dialect.do_commit

        def watched_commit(connection: Any) -> None:  # noqa: ANN401  # the driver's
            verb = getattr(self._now, "verb", _OF_THE_APPLICATION)
            if vars(self._now).pop("is_read_only", False):
                verb = "read"  # such as the query with which reschedule looks for work
            # PyMySQL has a method of this name, and sqlite3 a number.
            in_transaction = getattr(connection, "autocommit", False) is not True
            if in_transaction:
                self.failpoints.fire(f"{verb}.uncommitted")
            do_commit(connection)
            if in_transaction or verb in _RESULT_VERBS:  # other autocommitted statements only read
                self.failpoints.fire(f"{verb}.committed")

        dialect.do_commit = watched_commit  # type: ignore[method-assign,assignment]
        sa.event.listen(self.engine, "commit", self._before_commit)
        claimer = self.internals.claimer
        self.internals.claimer = _WatchedClaimer(
            claimer.dialect, claimer.transactions, claimer.outages, failpoints=self.failpoints
        )
        trap = self.failpoints.trap
        if trap is not None and trap.point in [f"{verb}.uncommitted" for verb in _RESULT_VERBS]:
            self.internals.transactions._settings.use_autocommit = lambda _: False

    def store_in(
        self,
        connection: sa.Connection,
        messages: Sequence[OutboxMessage],
        reservation: Reservation | None = None,
    ) -> list[StoredMessage]:
        self.failpoints.fire("insert.before")
        stored = super().store_in(connection, messages, reservation)
        self._note([event.claim for event in stored if event.claim is not None])
        self.failpoints.fire("insert.after")
        return stored

    def check_may_send(self) -> None:
        outer = dict(vars(self._now))  # a claim calls it, too
        try:
            with self._doing("read"):
                super().check_may_send()
        finally:
            vars(self._now).update(outer)

    def claim_pending(
        self, *, batch_size: int, lease: dt.timedelta, confirmed_token: str | None = None
    ) -> list[ClaimedMessage]:
        with self._doing("claim"):
            claimed = super().claim_pending(
                batch_size=batch_size, lease=lease, confirmed_token=confirmed_token
            )
            return self._note(claimed)

    def claim(self, ids: Sequence[int], *, lease: dt.timedelta) -> list[ClaimedMessage]:
        with self._doing("claim"):
            return self._note(super().claim(ids, lease=lease))

    def unclaimed(self, ids: Sequence[int]) -> set[int]:
        with self._doing("read"):
            return super().unclaimed(ids)

    def mark_sent(self, delivered: Sequence[Delivered]) -> int:
        with self._doing("mark"):
            return super().mark_sent(delivered)

    def release(self, claimed: Sequence[ClaimedMessage]) -> int:
        with self._doing("release"):
            return super().release(claimed)

    def retry_later(self, failed: Sequence[FailedTry]) -> int:
        with self._doing("retry"):
            return super().retry_later(failed)

    def mark_failed(self, failed: Sequence[FailedTry]) -> int:
        with self._doing("dead"):
            return super().mark_failed(failed)

    def reschedule(self) -> int:
        self._now.is_lookup = True
        with self._doing("reschedule"):
            return super().reschedule()

    def purge(self, *, older_than: dt.timedelta, batch_size: int = 1000) -> int:
        with self._doing("purge"):
            return super().purge(older_than=older_than, batch_size=batch_size)

    def replay(self, message_ids: Sequence[str], *, out_of_order: bool = False) -> int:
        with self._doing("replay"):
            return super().replay(message_ids, out_of_order=out_of_order)

    def skip(self, message_ids: Sequence[str], *, by: str, reason: str) -> int:
        with self._doing("skip"):
            return super().skip(message_ids, by=by, reason=reason)

    def next_due_in(self) -> dt.timedelta | None:
        with self._doing("read"):
            return super().next_due_in()

    def backlog(self) -> Backlog:
        with self._doing("read"):
            return super().backlog()

    @contextmanager
    def _doing(self, verb: str) -> Iterator[None]:
        self._now.verb = verb
        try:
            self.failpoints.fire(f"{verb}.before")
            yield
            self.failpoints.fire(f"{verb}.after")
        finally:
            del self._now.verb

    def _note(self, claimed: list[ClaimedMessage]) -> list[ClaimedMessage]:
        if claimed:
            ids = [row.message.message_id for row in claimed]
            self.diary.claimed(ids, min(row.deadline for row in claimed))
        return claimed

    def _before_commit(self, connection: sa.Connection) -> None:
        # On SQLite, the transactions of maintenance are marked read-only even if they write. Of
        # those, only the first one of reschedule is a mere query.
        verb = getattr(self._now, "verb", None)
        is_lookup = vars(self._now).pop("is_lookup", False)
        is_maintenance = verb in ("purge", "reschedule") and is_deferrable() and not is_lookup
        self._now.is_read_only = reads_only(connection) and not is_maintenance
