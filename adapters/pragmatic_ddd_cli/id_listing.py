"""``list --aggregate ID`` without a type: the events, jobs and timers of one id."""

import itertools
import shlex

from pragmatic_ddd._plain_text import short_repr
from pragmatic_ddd_cli import message_views
from pragmatic_ddd_cli.terminal import USAGE_ERROR, CommandError, print_json, print_remark
from pragmatic_ddd_sqlalchemy.operations import JobOperations, MessageFilter
from pragmatic_ddd_sqlalchemy.operations.history.id_search import PARTIAL_SEARCH
from pragmatic_ddd_sqlalchemy.operations.jobs.by_id import matches_of, outbox_entries, views_of


def print_page(
    jobs: JobOperations,
    where: MessageFilter,
    *,
    limit: int,
    after: str | None,
    newest_first: bool,
    is_denied: bool,
    as_json: bool,
) -> None:
    """Print one page of what has the filter's aggregate id, after the message ``after``."""
    matches = matches_of(jobs, where.aggregate_id or "")
    ids = matches.newest_first if newest_first else matches.newest_first[::-1]
    if after is not None:
        if after not in ids:
            expected = "expected the message id that the previous page printed"
            problem = f"{expected}, got {short_repr(after)}; if that was purged, start again"
            raise CommandError(f"--after-id: {problem}", USAGE_ERROR)
        ids = ids[ids.index(after) + 1 :]
    views = list(itertools.islice(views_of(jobs, ids, where), limit + 1))
    next_after_id = views[limit - 1].message_id if len(views) > limit else None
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
        is_partial = matches.is_partial or is_denied
        print_json({"messages": messages, "next_after_id": next_after_id, "is_partial": is_partial})
    elif views:
        message_views.print_jobs(views, [entries.get(view.message_id) for view in views])
    else:
        print_remark("no messages match")
    for name, key, status in matches.sagas:
        command = shlex.join(["pragmatic-ddd", "sagas", "show", name, key])
        print_remark(f"saga {name} is {status}: run `{command}`")
    if matches.is_partial:
        print_remark(PARTIAL_SEARCH)
    if next_after_id is not None and not as_json:
        print_remark(f"next page: --after-id {shlex.quote(next_after_id)}")
