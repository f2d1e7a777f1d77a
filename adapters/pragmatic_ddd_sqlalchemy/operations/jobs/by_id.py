"""Lists the jobs, events and timers of one id with their outcomes, for searches by an operator."""

# ruff: noqa: SLF001  # this belongs to JobOperations, but is not public

from collections.abc import Collection, Iterable, Iterator

import sqlalchemy as sa

from pragmatic_ddd.ports import OutboxEntry
from pragmatic_ddd_sqlalchemy.operations.filters import MessageFilter
from pragmatic_ddd_sqlalchemy.operations.history.aggregate_rows import in_parts
from pragmatic_ddd_sqlalchemy.operations.history.id_search import IdMatches, search_id
from pragmatic_ddd_sqlalchemy.operations.jobs.job_operations import JobOperations
from pragmatic_ddd_sqlalchemy.operations.jobs.outcomes import OutcomeReader
from pragmatic_ddd_sqlalchemy.operations.jobs.views import JobView
from pragmatic_ddd_sqlalchemy.rows import ENTRY_COLUMNS, distinct_keys, entry_of


def matches_of(jobs: JobOperations, aggregate_id: str) -> IdMatches:
    """Search for an id, in the tables that the user may read. The archive has no outcomes."""

    def read(reader: OutcomeReader, connection: sa.Connection) -> IdMatches:
        if not distinct_keys([aggregate_id]):  # MySQL could match it with another id
            return IdMatches(archive=None, is_durable=reader.is_durable)
        return search_id(
            connection,
            reader.timers,
            reader.group,
            aggregate_id,
            only_outbox=not reader.is_durable,
            reads_archive=False,
        )

    return jobs._read(read)


def views_of(
    jobs: JobOperations, message_ids: Iterable[str], where: MessageFilter
) -> Iterator[JobView]:
    """Yield the views that meet a filter's conditions, except the one on the aggregate's id."""
    for part in in_parts(list(message_ids), size=100):  # a caller may need only the first page
        yield from (view for view in jobs.find_all(part).values() if _meets(view, where))


def outbox_entries(jobs: JobOperations, message_ids: Collection[str]) -> dict[str, OutboxEntry]:
    """Return the outbox rows that exist, by message id."""

    def read(reader: OutcomeReader, connection: sa.Connection) -> dict[str, OutboxEntry]:
        columns = reader.timers.store.table.c
        query = sa.select(*columns[ENTRY_COLUMNS])
        return {
            row.message_id: entry_of(row)
            for part in in_parts(message_ids)
            for row in connection.execute(query.where(columns.message_id.in_(part)))
        }

    return jobs._read(read)


def _meets(view: JobView, where: MessageFilter) -> bool:
    errors = [view.error, *(state.error for state in view.subscribers)]
    wanted_error = (where.error or "").lower()
    return (
        where.event_type in (None, view.event_type)
        and where.aggregate_type in (None, view.aggregate_type)
        and any(wanted_error in (error or "").lower() for error in errors)
        and (where.since is None or view.created_at >= where.since)
        and (where.until is None or view.created_at <= where.until)
    )
