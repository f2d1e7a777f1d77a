"""The messages that ``replay`` or ``skip`` will change, in the outbox and for each subscriber."""

from collections.abc import Collection, Iterable, Sequence

import attrs

from pragmatic_ddd.ports import OutboxEntry, OutboxStatus
from pragmatic_ddd.ports.deliveries import DeliveryStatus
from pragmatic_ddd_cli.changes import counted
from pragmatic_ddd_cli.scope import Scope
from pragmatic_ddd_cli.terminal import CommandError
from pragmatic_ddd_sqlalchemy.deliveries.selection import BLOCKING
from pragmatic_ddd_sqlalchemy.operations import DeliveryOperations, MessageFilter
from pragmatic_ddd_sqlalchemy.operations.delivery_search import DeliveryKey, Owner
from pragmatic_ddd_sqlalchemy.tables import ERASED

_NOT_STORED_YET = "for a job that is scheduled or in the outbox, run `pragmatic-ddd cancel`"


@attrs.define(kw_only=True)
class Selection:
    """Message ids, oldest first or in the order in which they were given.

    Attributes:
        outbox: Those in the outbox.
        subscribers: Those of each subscriber that has any.
        ignored: The reason for each given id that is not selected.
        skipped_jobs: The number of skipped jobs that a filter has left out.
    """

    outbox: list[str] = attrs.Factory(list)
    subscribers: dict[Owner, list[str]] = attrs.Factory(dict)
    ignored: dict[str, str] = attrs.Factory(dict)
    skipped_jobs: int = 0

    @property
    def message_ids(self) -> list[str]:
        """One id for each selected row."""
        return [*self.outbox, *(key for ids in self.subscribers.values() for key in ids)]

    def add(self, deliveries: Iterable[DeliveryKey]) -> None:
        """Select these deliveries."""
        for row in deliveries:
            owner = Owner(row["consumer_group"], row["subscriber"])
            self.subscribers.setdefault(owner, []).append(row["message_id"])

    def describe(self, count: int, noun: str) -> str:
        """Name a number of the rows, and their subscriber if they all have the same."""
        if self.outbox or len(self.subscribers) != 1:
            return counted(count, noun)
        return f"{counted(count, noun)} {of_owner(*self.subscribers)}"

    def parts(self) -> list[str]:
        """Return how many rows the outbox and each subscriber have."""
        counts = [f"{len(ids)} {of_owner(owner)}" for owner, ids in self.subscribers.items()]
        return [f"{len(self.outbox)} in the outbox", *counts] if self.outbox else counts


def of_owner(owner: Owner) -> str:
    """Name a subscriber after a noun."""
    return f"of subscriber {owner.name} in group {owner.group}"


def select_by_filter(
    scope: Scope, where: MessageFilter, *, include_skipped: bool, include_retrying: bool
) -> Selection:
    """Select the matching dead letters, or raise ``CommandError`` if some may be hidden."""
    if scope.is_denied:
        raise CommandError(
            "this user may not read the tables of subscribers, so nothing was changed: "
            "grant access to them, or pass --outbox"
        )
    selection = Selection()
    if scope.outbox is not None:
        selection.outbox, selection.skipped_jobs = scope.outbox._select_dead_letters(  # noqa: SLF001
            where, include_skipped=include_skipped
        )
        if include_retrying:
            selection.outbox += scope.outbox._retrying_ids(where)  # noqa: SLF001
    if scope.deliveries is not None:
        statuses = BLOCKING if include_retrying else [DeliveryStatus.FAILED]
        selection.add(scope.deliveries.matching(where, statuses))
    return selection


def select_by_id(
    scope: Scope,
    message_ids: Sequence[str],
    *,
    include_skipped: bool,
    statuses: Sequence[DeliveryStatus],
) -> Selection:
    """Select the outbox's dead letters and retries with these ids, and deliveries by status."""
    deliveries: dict[str, list[DeliveryKey]] = {message_id: [] for message_id in message_ids}
    for row in scope.deliveries.of_messages(message_ids) if scope.deliveries else ():
        deliveries[row["message_id"]].append(row)
    entries = scope.outbox._find_all(message_ids) if scope.outbox else {}  # noqa: SLF001
    selection = Selection()
    for message_id, rows in deliveries.items():
        accepted = [row for row in rows if row["status"] in statuses]
        selection.add(accepted)
        reason: str | None
        if isinstance(scope.source, DeliveryOperations):
            reason = _subscriber_reason(scope.source.name, rows, statuses)
        elif message_id in entries:
            reason = _outbox_reason(entries[message_id], rows, include_skipped=include_skipped)
        elif rows:
            reason = f"is not a dead letter: it is {_states(rows)}"
        else:
            reason = "was not found" + ("" if scope.deliveries else " in the outbox")
        if reason is None:
            selection.outbox.append(message_id)
        elif not accepted:
            selection.ignored[message_id] = reason
    return selection


def _subscriber_reason(
    name: str, rows: Sequence[DeliveryKey], statuses: Sequence[DeliveryStatus]
) -> str:
    if rows:
        return f"is {rows[0]['status']}, not {', '.join(statuses[:-1])} or {statuses[-1]}"
    hint = f"; {_NOT_STORED_YET}" if DeliveryStatus.PENDING in statuses else ""
    return f"was not found for subscriber {name}{hint}"


def _outbox_reason(
    entry: OutboxEntry, rows: Collection[DeliveryKey], *, include_skipped: bool
) -> str | None:
    """Return why a row is neither a dead letter nor waiting for a retry, or ``None`` if it is."""
    if entry.status is OutboxStatus.SKIPPED:
        if entry.message.payload == ERASED.encode():
            return "was erased, and cannot be sent again"
        return None if include_skipped else "is SKIPPED: only replay --out-of-order requeues it"
    if entry.status is OutboxStatus.PENDING and not entry.failures:
        due = entry.due_at.isoformat(timespec="seconds")
        is_job = entry.message.aggregate_type == entry.message.event_type
        hint = "; to drop a waiting job, run `pragmatic-ddd cancel`" if is_job else ""
        return f"is not a dead letter: it is PENDING, and due at {due}{hint}"
    if entry.status is OutboxStatus.SENT:
        states = f", and {_states(rows)}" if rows else ""
        return (
            f"is SENT, not FAILED{states}; for a broker's dead letters, see "
            "`pragmatic-ddd dead-letters`"
        )
    return f"is {entry.status}, not FAILED" if entry.status is OutboxStatus.PROCESSING else None


def _states(rows: Iterable[DeliveryKey]) -> str:
    return ", ".join(sorted(f"{row['status']} for subscriber {row['subscriber']}" for row in rows))
