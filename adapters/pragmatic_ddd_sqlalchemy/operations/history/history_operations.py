"""The operator's view of one aggregate across the outbox, the archive, deliveries and timers."""

import functools

import attrs

from pragmatic_ddd._loggers import get_logger
from pragmatic_ddd.application.inputs.arguments import (
    check_count,
    check_non_blank,
    check_type,
    safe_repr,
)
from pragmatic_ddd.domain.typed_ids import (
    AnyId,
    id_text,
    is_id,
)
from pragmatic_ddd_sqlalchemy.operations.history.aggregate_rows import AggregateSearch
from pragmatic_ddd_sqlalchemy.operations.history.erasure import Erasure, ErasureReport
from pragmatic_ddd_sqlalchemy.operations.history.hidden_tables import (
    HiddenTables,
    find_hidden_tables,
)
from pragmatic_ddd_sqlalchemy.operations.history.timeline import (
    Timeline,
    read_timeline,
    read_timeline_of_id,
)
from pragmatic_ddd_sqlalchemy.operations.subscriber_operations import SubscriberOperations
from pragmatic_ddd_sqlalchemy.operations.timer_operations import TimerOperations
from pragmatic_ddd_sqlalchemy.operations.uuid_spellings import other_spellings
from pragmatic_ddd_sqlalchemy.rows import distinct_keys, truncated
from pragmatic_ddd_sqlalchemy.tables import MAX_ERROR_LENGTH, MAX_KEY_LENGTH
from pragmatic_ddd_sqlalchemy.timers.store import TimerRows
from pragmatic_ddd_sqlalchemy.transactions import StoreTransactions

_logger = get_logger(__name__)


class HistoryOperations:
    """Shows and erases the history of an aggregate. It is created like ``TimerOperations``.

    The methods are thread-safe. They block, with an async engine too, and raise
    ``OutboxStoreError`` if the database fails. With an aggregate type, both scan the outbox,
    unless it has the optional index on ``aggregate_id``.

    They find only committed rows, so test an erasure with a started application instead of
    ``outbox_tester``. They find the archive even if the application does not declare it.

    Attributes:
        group: The consumer group, or ``None`` for all. Deliveries of this outbox's own events are
            found in every group.
    """

    def __init__(self, subscribers: SubscriberOperations, rows: TimerRows | None = None) -> None:
        self._timers = TimerOperations(subscribers, rows)
        self._rows = rows or TimerRows(subscribers.tables, subscribers.store)
        # An application passes its rows, and always declares the durable tables.
        self._has_durable_tables = rows is not None
        self.group = subscribers.group
        self._subscribers = subscribers

    @property
    def _transactions(self) -> StoreTransactions:
        return self._subscribers._transactions  # noqa: SLF001  # a tester can replace them

    def timeline(
        self,
        aggregate_type: str | None,
        aggregate_id: AnyId,
        *,
        limit: int = 50,
        offset: int = 0,
        only_outbox: bool = False,
    ) -> Timeline:
        """Return an aggregate's newest events with their deliveries, and its timers.

        Args:
            aggregate_type: The name of the aggregate or saga. It is empty for received messages
                that name none. ``None`` selects every type, and adds the sagas with this key and
                the jobs that have the id in a field ``…_id``. That search reads all unfinished
                work, but limits the finished rows that it reads; see ``Timeline.is_partial``.
            aggregate_id: Its id, as in ``event.aggregate_id``. If no row has exactly this id, a
                UUID also matches in another case, without hyphens, in braces or as a URN.
            limit: The page size.
            offset: The number of newest events to leave out.
            only_outbox: Reads only the outbox and its archive, and needs no other grants.

        Raises:
            ValueError: No row has exactly this id, and several other spellings of it are stored.
        """
        search = self._search("" if aggregate_type is None else aggregate_type, aggregate_id)
        search = attrs.evolve(search, only_outbox=only_outbox)
        check_count("limit", limit)
        check_type("offset", offset, int)
        if offset < 0:
            raise ValueError(f"offset must not be negative, got {offset}")
        reader = read_timeline_of_id if aggregate_type is None else read_timeline
        read = functools.partial(reader, limit=limit, offset=offset)
        timeline = self._transactions.read(functools.partial(read, search=search))
        if aggregate_type is None or not timeline.is_empty:
            return timeline
        stored, _ = self._as_stored(search)
        if stored.aggregate_id == search.aggregate_id:
            return timeline
        return self._transactions.read(functools.partial(read, search=stored))

    def erase(
        self,
        aggregate_type: str,
        aggregate_id: AnyId,
        *,
        by: str,
        reason: str,
        discard_unfinished: bool = False,
        dry_run: bool = False,
    ) -> ErasureReport:
        """Remove an aggregate's payloads, headers, errors and tracebacks, permanently.

        It commits in several transactions of its own. If it is interrupted, call it again.

        A copy that a broker delivers after ``durable.retention``, or to a new subscriber, is stored
        again. If one UUID is stored in several spellings, only the given one is erased, and the
        report's ``not_erased`` names the others.

        Args:
            aggregate_type: As for ``timeline``, but not ``None``.
            aggregate_id: As for ``timeline``.
            by: The operator who made the decision. Stored in the erased rows.
            reason: Stored in the erased rows, so it must not contain personal data.
            discard_unfinished: Skips unsent events and unfinished deliveries, stops their running
                handlers, and deletes timers.
            dry_run: Only checks and counts.

        Raises:
            UnfinishedWorkError: The aggregate has unfinished work that was not to be discarded,
                or that a process is still sending.
            ValueError: As for ``timeline``.
        """
        search = self._search(aggregate_type, aggregate_id)
        check_non_blank("by", by)
        check_non_blank("reason", reason)
        check_type("discard_unfinished", discard_unfinished, bool)
        check_type("dry_run", dry_run, bool)
        hidden = HiddenTables(requires_durable=True)
        if not self._has_durable_tables:
            hidden = find_hidden_tables(self._rows, self._transactions)
        search = attrs.evolve(search, requires_durable=hidden.requires_durable)
        search, other_ids = self._as_stored(search)
        erasure = Erasure(
            search=search,
            transactions=self._transactions,
            timers=self._timers,
            note=truncated(f"erased by {by}: {reason}", MAX_ERROR_LENGTH),
            discards_unfinished=discard_unfinished,
        )
        report = erasure.run(dry_run=dry_run)
        report = attrs.evolve(report, not_erased=(*hidden.not_erased, *report.not_erased))
        if other_ids:
            others = f"the rows with another spelling of this UUID: {_listed(other_ids)}"
            report = attrs.evolve(report, not_erased=(others, *report.not_erased))
            if not dry_run:
                _logger.warning(
                    "the erasure of %r %r left %s", aggregate_type, aggregate_id, others
                )
        if not (dry_run or report.is_known):
            _logger.warning(
                "nothing was erased, because no committed row belongs to %r %r",
                aggregate_type,
                aggregate_id,
            )
        elif not dry_run:
            count = sum(report.rows.values())
            _logger.info(
                "%r erased %d rows of %r %r: %r",
                by,
                count,
                aggregate_type,
                search.aggregate_id,
                reason,
            )
        return report

    def _search(self, aggregate_type: str, aggregate_id: AnyId) -> AggregateSearch:
        if aggregate_type != "":
            _check_key("aggregate_type", aggregate_type)
        key = id_text(aggregate_id) if is_id(aggregate_id) else aggregate_id
        _check_key("aggregate_id", key)  # type: ignore[arg-type]  # it rejects other types
        return AggregateSearch(self._rows, self.group, aggregate_type, id_text(aggregate_id))

    def _as_stored(self, search: AggregateSearch) -> tuple[AggregateSearch, list[str]]:
        """Return the search for the stored spelling of a UUID, and its other stored spellings.

        Each spelling is a separate aggregate to the library, so a search never covers two.
        """
        if not (spellings := other_spellings(search.aggregate_id)):
            return search, []
        stored = self._transactions.read(functools.partial(search.stored_ids, spellings))
        if not stored or search.aggregate_id in stored:
            return search, [spelling for spelling in stored if spelling != search.aggregate_id]
        if len(stored) > 1:
            raise ValueError(
                f"the UUID {search.aggregate_id!r} is stored in several spellings: pass exactly "
                f"one of {_listed(stored)}"
            )
        return attrs.evolve(search, aggregate_id=stored[0]), []


def _listed(ids: list[str]) -> str:
    return ", ".join(map(repr, ids))


def _check_key(name: str, value: str) -> None:
    check_type(name, value, str)
    if not distinct_keys([value]):  # MySQL could match it with another aggregate's
        raise ValueError(
            f"{name} must have 1 to {MAX_KEY_LENGTH} characters and no NUL, lone surrogate or "
            f"trailing space, got {safe_repr(value)}"
        )
