"""``list --aggregate ID`` without a type: the events, jobs and timers of one id."""

import itertools

from pragmatic_ddd_cli import message_views
from pragmatic_ddd_cli.terminal import print_json, print_remark
from pragmatic_ddd_sqlalchemy.operations import JobOperations, MessageFilter
from pragmatic_ddd_sqlalchemy.operations.history.id_search import PARTIAL_SEARCH
from pragmatic_ddd_sqlalchemy.operations.jobs.by_id import matches_of, outbox_entries, views_of


def print_page(
    jobs: JobOperations,
    where: MessageFilter,
    *,
    limit: int,
    offset: int,
    newest_first: bool,
    as_json: bool,
) -> None:
    """Print one page of what has the filter's aggregate id."""
    matches = matches_of(jobs, where.aggregate_id or "")
    ids = matches.newest_first if newest_first else matches.newest_first[::-1]
    views = list(itertools.islice(views_of(jobs, ids, where), offset, offset + limit + 1))
    next_offset = offset + limit if len(views) > limit else None
    views = views[:limit]
    entries = outbox_entries(jobs, [view.message_id for view in views])
    if as_json:
        messages = [
            message_views.entry_json(entry, {view.message_id: view})
            if (entry := entries.get(view.message_id))
            else {"id": None, "status": None} | message_views.job_json(view)
            for view in views
        ]
        messages = [{"subscriber": None, "group": None} | message for message in messages]
        print_json({"messages": messages, "next_after_id": next_offset})
    elif views:
        message_views.print_jobs_of_id(views, entries)
    else:
        print_remark("no messages match")
    for name, key, status in matches.sagas:
        print_remark(f"saga {name} is {status}: run `pragmatic-ddd sagas show {name} {key}`")
    if matches.is_partial:
        print_remark(PARTIAL_SEARCH)
    if next_offset is not None and not as_json:
        print_remark(f"next page: --after-id {next_offset}")
