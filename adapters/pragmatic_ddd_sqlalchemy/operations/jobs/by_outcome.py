"""Lists jobs and events by their outcome, for the console's tabs."""

# ruff: noqa: SLF001  # this belongs to JobOperations, but is not public

from collections.abc import Mapping

import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.operations.filters import MessageFilter
from pragmatic_ddd_sqlalchemy.operations.jobs.fields import FieldFilter
from pragmatic_ddd_sqlalchemy.operations.jobs.job_operations import (
    JobOperations,
    _reads_durable_tables,
)
from pragmatic_ddd_sqlalchemy.operations.jobs.outcomes import OutcomeReader
from pragmatic_ddd_sqlalchemy.operations.jobs.search import FieldSearch
from pragmatic_ddd_sqlalchemy.operations.jobs.views import JobPage, Outcome

PAGE_SIZE = 50


def possible_outcomes(jobs: JobOperations) -> list[Outcome]:
    """Return the outcomes in which the application's jobs and events can normally be found."""
    declarations = jobs._declarations

    def read(reader: OutcomeReader, connection: sa.Connection) -> list[Outcome]:
        subscribed: set[str] = set()
        if is_durable := _reads_durable_tables(reader, connection):
            columns = reader.timers.tables.subscriptions.c
            rows = connection.execute(sa.select(columns.event_type, columns.consumer_group))
            subscribed = {name for name, group in rows if reader.group in (None, group)}
        may_lack_result = declarations is None or any(
            event.event_type not in subscribed for event in declarations.event_classes
        )
        is_possible = {
            Outcome.SCHEDULED: is_durable,
            Outcome.RUNNING: subscribed,
            Outcome.DONE: subscribed,
            Outcome.PUBLISHED: may_lack_result,
        }
        return [outcome for outcome in Outcome if is_possible.get(outcome, True)]

    return jobs._read(read)


def search_by_outcome(
    jobs: JobOperations,
    outcome: Outcome | None,
    where: MessageFilter,
    *,
    fields: Mapping[str, object] | None = None,
    after: str | None = None,
) -> JobPage:
    """Return a page of the jobs and events with this outcome or any, at every stage."""
    search = FieldSearch(
        transactions=jobs._transactions,
        timers=jobs._rows,
        group=jobs._subscribers.group,
        is_durable=jobs._read(_reads_durable_tables),
        fields=FieldFilter.of(fields) if fields else None,
        where=where,
        outcome=outcome,
        find_all=jobs.find_all,
    )
    # A job may have moved on since the search read it.
    views = jobs.find_all(search.run(PAGE_SIZE, after)).values()
    matches = [view for view in views if outcome in (None, view.outcome)]
    return JobPage(
        jobs=tuple(sorted(matches, key=lambda view: view.created_at, reverse=True)),
        next_after=search.next_after,
        stopped_early=search.stopped_early,
        unreadable=search.unreadable,
    )
