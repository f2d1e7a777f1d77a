"""One page of ``list``, which merges the rows of the outbox and of the subscribers by time."""

import heapq
import re
from collections.abc import Collection, Sequence
from typing import Self

import attrs

from pragmatic_ddd._plain_text import short_repr
from pragmatic_ddd.ports import OutboxStatus
from pragmatic_ddd.ports.deliveries import DeliveryStatus
from pragmatic_ddd_cli import message_views
from pragmatic_ddd_cli.scope import Scope
from pragmatic_ddd_cli.targets import Target
from pragmatic_ddd_cli.terminal import USAGE_ERROR, CommandError
from pragmatic_ddd_sqlalchemy.deliveries.selection import UNFINISHED
from pragmatic_ddd_sqlalchemy.operations import JobView, MessageFilter
from pragmatic_ddd_sqlalchemy.operations.delivery_search import Owner

_MAX_ROW_ID = 2**63 - 1


@attrs.frozen
class Position:
    """The last row id that earlier pages have shown of each table."""

    outbox_id: int | None = None
    delivery_id: int | None = None

    @classmethod
    def parse(cls, text: str | None, *, of_subscriber: bool) -> Self:
        """Read ``--after-id``, or raise ``CommandError``."""
        if text is None:
            return cls()
        if re.fullmatch(r"([0-9]{0,19}:)?[0-9]{1,19}", text):
            ids = [int(part) if part else None for part in text.split(":")]
            if all((row_id or 0) <= _MAX_ROW_ID for row_id in ids):
                return cls(None, ids[-1]) if of_subscriber else cls(*ids)
        expected = "expected the value that the previous page printed"
        raise CommandError(f"--after-id: {expected}, got {short_repr(text)}", USAGE_ERROR)

    def printed(self, *, of_subscriber: bool) -> int | str | None:
        """Return the value for ``--after-id``, which is a row id if one table is enough."""
        if of_subscriber:
            return self.delivery_id
        if self.delivery_id is None:
            return self.outbox_id
        return f"{self.outbox_id or ''}:{self.delivery_id}"


@attrs.frozen
class Row:
    """A row of the outbox, or of its ``owner``. It has no ``view`` if it was purged meanwhile."""

    owner: Owner | None
    entry: message_views.Entry
    view: JobView | None = None

    def as_json(self) -> dict[str, object]:
        """Return its item of ``messages``."""
        views = {} if self.view is None else {self.view.message_id: self.view}
        group, name = self.owner or (None, None)
        return message_views.entry_json(self.entry, views) | {"subscriber": name, "group": group}


def read_page(
    scope: Scope,
    where: MessageFilter,
    statuses: Collection[str],
    *,
    limit: int,
    after: Position,
    newest_first: bool,
) -> tuple[list[Row], Position | None]:
    """Return the matching rows, and the position after them if there are more."""
    of_outbox: list[Row] = []
    outbox_statuses = [status for status in OutboxStatus if status in statuses]
    if scope.outbox is not None and (outbox_statuses or not statuses):
        page = scope.outbox.search(
            attrs.evolve(where, statuses=outbox_statuses),
            limit=limit + 1,
            after_id=after.outbox_id,
            newest_first=newest_first,
        )
        of_outbox = [Row(None, entry) for entry in page.entries]

    of_subscribers: list[Row] = []
    # The outbox row already shows the outcome of an event, unless a filter asks for a state.
    is_by_event = scope.outbox is not None and not statuses and where.error is None
    wanted = UNFINISHED if is_by_event else _delivery_statuses(statuses, where)
    if scope.deliveries is not None and wanted and not where.only_unconfirmed:
        found = scope.deliveries.page(
            where,
            wanted,
            limit=limit + 1,
            after_id=after.delivery_id,
            newest_first=newest_first,
            only_absent_from_outbox=is_by_event,
        )
        of_subscribers = [Row(owner, entry) for owner, entry in found]

    merged = heapq.merge(
        of_outbox, of_subscribers, key=lambda row: row.entry.created_at, reverse=newest_first
    )
    rows = list(merged)
    if len(rows) <= limit:
        return rows, None
    last_ids = {"delivery_id" if row.owner else "outbox_id": row.entry.id for row in rows[:limit]}
    return rows[:limit], attrs.evolve(after, **last_ids)


def with_views(rows: Sequence[Row], target: Target, group: str | None) -> list[Row]:
    """Add the outcomes. A subscriber's row has only that subscriber's."""

    def group_of(row: Row) -> str | None:
        return row.owner.group if row.owner else group

    views = {
        name: target.jobs(name).find_all(
            row.entry.message.message_id for row in rows if group_of(row) == name
        )
        for name in set(map(group_of, rows))
    }

    def view_of(row: Row) -> JobView | None:
        view = views[group_of(row)].get(row.entry.message.message_id)
        return view._of_subscriber(row.owner.name) if view and row.owner else view  # noqa: SLF001

    return [attrs.evolve(row, view=view_of(row)) for row in rows]


def print_rows(rows: Sequence[Row], *, of_subscriber: bool) -> None:
    """Print one line per row, with its subscriber if the rows can have different ones."""
    shown = [(row, row.view) for row in rows if row.view is not None]
    owners = [row.owner for row, _ in shown]
    columns: dict[str, Sequence[object]] = {}
    if len({owner.group for owner in owners if owner}) > 1:
        columns["GROUP"] = [owner and owner.group for owner in owners]
    if any(owners) and not of_subscriber:
        columns["SUBSCRIBER"] = [owner.name if owner else "(outbox)" for owner in owners]
    message_views.print_jobs([view for _, view in shown], [row.entry for row, _ in shown], columns)


def _delivery_statuses(statuses: Collection[str], where: MessageFilter) -> list[DeliveryStatus]:
    wanted = [status for status in DeliveryStatus if status in statuses or not statuses]
    # A DONE delivery keeps no error, so the search need not read those rows.
    return [status for status in wanted if where.error is None or status != DeliveryStatus.DONE]
