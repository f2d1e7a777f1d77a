"""The search for jobs and events, and the page of one of them at any stage."""

import itertools
import re
from collections.abc import Mapping
from http import HTTPStatus
from typing import NamedTuple

import attrs
from starlette.exceptions import HTTPException
from starlette.responses import Response

from pragmatic_ddd._plain_text import short_repr
from pragmatic_ddd.ports.outbox_message import OutboxMessage
from pragmatic_ddd_console.rendering import Routes, Visit, checking_input
from pragmatic_ddd_console.subscriber_pages import SubscriberPages
from pragmatic_ddd_console.workers import Workers
from pragmatic_ddd_sqlalchemy.operations import (
    JobOperations,
    JobPage,
    JobView,
    MessageDetail,
    MessageFilter,
    OutboxOperations,
    Outcome,
    TimerOperations,
)
from pragmatic_ddd_sqlalchemy.operations.history.id_search import PARTIAL_SEARCH, IdMatches
from pragmatic_ddd_sqlalchemy.operations.jobs import by_outcome
from pragmatic_ddd_sqlalchemy.operations.jobs.by_id import matches_of, views_of
from pragmatic_ddd_sqlalchemy.operations.jobs.by_outcome import possible_outcomes, search_by_outcome
from pragmatic_ddd_sqlalchemy.operations.jobs.cancel_report import NotCancelled
from pragmatic_ddd_sqlalchemy.operations.jobs.fields import parse_fields
from pragmatic_ddd_sqlalchemy.operations.jobs.views import SCHEDULED_ID_HINT
from pragmatic_ddd_sqlalchemy.operations.nearby_messages import (
    PARTIAL_TIMELINE,
    PartialMessageDetail,
    message_with_neighbors,
)
from pragmatic_ddd_sqlalchemy.tables import ERASED

# A value may contain spaces, so a condition ends only where the next one begins.
_BEFORE_CONDITION = re.compile(r"\s(?=[\w.-]+=)")


class _Result(NamedTuple):
    text: str
    is_success: bool


_RESULTS = {
    "copied": _Result("Enqueued this copy of the job.", is_success=True),
    "cancelled": _Result("Cancelled the job.", is_success=True),
    "in_doubt": _Result(
        "Cancelled the job, but an earlier attempt to publish it was not confirmed. If that "
        "attempt has succeeded, the job still runs.",
        is_success=False,
    ),
    "timer_cancelled": _Result("Cancelled the timer.", is_success=True),
    **{
        reason.value: _Result(f"The job was not cancelled: {reason.description}.", is_success=False)
        for reason in NotCancelled
    },
    # After a double click, the browser shows only the result of the second request.
    NotCancelled.ALREADY_CANCELLED.value: _Result("The job is cancelled.", is_success=True),
    "timer_already_cancelled": _Result("The timer is cancelled.", is_success=True),
    "fired": _Result("The timer has fired.", is_success=True),
}


@attrs.frozen
class JobPages:
    """The pages that show each job or event with its outcomes."""

    jobs: JobOperations
    outbox: OutboxOperations
    subscribers: SubscriberPages
    timers: TimerOperations | None
    workers: Workers

    def routes(self) -> Routes:
        """Return the pages by method and path."""
        return {
            ("GET", "/messages"): self.workers.page(self._search),
            ("GET", "/message"): self.workers.page(self._job),
        }

    def _search(self, visit: Visit) -> Response:
        if message_id := visit.query("id"):
            return visit.redirect("/message", id=message_id)
        text = visit.query("q").strip()
        # An id may contain "=" too, so it is tried first.
        if text and self.jobs.find_all([text]):
            return visit.redirect("/message", id=text)
        outcome = visit.choice("outcome", list(Outcome))
        where = visit.message_filter()
        with checking_input():
            if aggregate_id := text or where.aggregate_id:
                matches = matches_of(self.jobs, aggregate_id)
                if "=" not in text or matches.found or matches.sagas:
                    where = attrs.evolve(where, aggregate_id=aggregate_id)
                    return self._list_matches(visit, where, matches, outcome)
                fields = parse_fields(filter(str.strip, _BEFORE_CONDITION.split(text)))
                return self._search_stages(visit, where, fields, outcome)
            is_by_name = where.event_type or where.aggregate_type
            if outcome or (is_by_name and not where.error):
                return self._search_stages(visit, where, {}, outcome)
        return self._search_outbox(visit, where)

    def _list_matches(
        self, visit: Visit, where: MessageFilter, matches: IdMatches, outcome: str | None
    ) -> Response:
        views = views_of(self.jobs, matches.newest_first, where)
        chosen = (view for view in views if outcome in (None, view.outcome))
        start = visit.number("after") or 0
        end = start + by_outcome.PAGE_SIZE
        jobs = tuple(itertools.islice(chosen, start, end + 1))
        page = JobPage(
            jobs=jobs[: by_outcome.PAGE_SIZE],
            next_after=str(end) if len(jobs) > by_outcome.PAGE_SIZE else None,
            stopped_early=False,
            unreadable=0,
        )
        return self._list(
            visit,
            page,
            outcome=outcome,
            aggregate_id=where.aggregate_id,
            matches=matches,
            partial_note=PARTIAL_SEARCH if matches.is_partial else None,
        )

    def _search_stages(
        self, visit: Visit, where: MessageFilter, fields: Mapping[str, str], outcome: str | None
    ) -> Response:
        after = visit.query("after") or None
        if fields and outcome is None:
            page = self.jobs.search(fields, where, after=after)
        else:
            wanted = None if outcome is None else Outcome(outcome)
            page = search_by_outcome(self.jobs, wanted, where, fields=fields, after=after)
        # Only a search by field needs the payloads, and it reads only unfinished deliveries.
        may_be_finished = outcome in (None, Outcome.DONE, Outcome.CANCELLED)
        return self._list(
            visit,
            page,
            outcome=outcome,
            has_fields=bool(fields),
            omits_received=fields and may_be_finished,
            aggregate_id=fields.get("aggregate_id", where.aggregate_id),
        )

    def _search_outbox(self, visit: Visit, where: MessageFilter) -> Response:
        after_id = visit.number("after")
        rows = self.outbox.search(where, after_id=after_id, newest_first=True)
        entries = {entry.message.message_id: entry for entry in rows.entries}
        jobs = self.jobs.find_all(entries)
        if where.error and after_id is None:  # a subscriber's is not in the outbox
            failed = search_by_outcome(self.jobs, Outcome.FAILED, where).jobs
            jobs = {job.message_id: job for job in failed} | jobs
        page = JobPage(
            jobs=tuple(jobs.values()),
            next_after=None if rows.next_after_id is None else str(rows.next_after_id),
            stopped_early=False,
            unreadable=0,
        )
        return self._list(visit, page, entries=entries, omits_received=where != MessageFilter())

    def _list(self, visit: Visit, page: JobPage, **selection: object) -> Response:
        unset = (
            "outcome",
            "has_fields",
            "omits_received",
            "aggregate_id",
            "matches",
            "partial_note",
        )
        values = dict.fromkeys(unset) | {"entries": {}} | selection
        return visit.render("messages", page=page, outcomes=possible_outcomes(self.jobs), **values)

    def _job(self, visit: Visit) -> Response:
        message_id = visit.query("id")
        job = self.jobs.find(message_id)
        if job is None:
            problem = (
                f"No job or event has the id {short_repr(message_id)}. It may have been purged, or "
                "the application has cancelled or replaced its timer. "
                f"Note that {SCHEDULED_ID_HINT}."
            )
            raise HTTPException(HTTPStatus.NOT_FOUND, problem)
        detail = self._outbox_rows(job)
        entry = None if detail is None else detail.entry
        message = self._delivered_message(job) if entry is None else entry.message
        # An erased delivery has no payload, which is read as null.
        has_payload = message is not None and message.payload not in (ERASED.encode(), b"null")
        timer = None
        if entry is None and self.timers is not None:
            find = self.timers.find_cancelled if job.is_cancelled_timer else self.timers.find
            timer = find(message_id)
        has_payload |= timer is not None and timer.payload is not None
        return visit.render(
            "message",
            job=job,
            entry=entry,
            timeline=() if detail is None else detail.timeline,
            timeline_note=PARTIAL_TIMELINE if isinstance(detail, PartialMessageDetail) else None,
            timer=timer,
            message=message,
            result=_RESULTS.get(visit.query("result")),
            can_run_again=self.jobs._can_run_again and has_payload,  # noqa: SLF001
            can_cancel=self.subscribers.operations is not None,
        )

    def _outbox_rows(self, job: JobView) -> MessageDetail | None:
        """Return its row and its timeline, which is empty for a job without a key."""
        if job.key is not None:
            return message_with_neighbors(self.outbox, job.message_id)
        entry = self.outbox.store.find(job.message_id)
        return None if entry is None else MessageDetail(entry=entry, timeline=())

    def _delivered_message(self, job: JobView) -> OutboxMessage | None:
        """Return the message of a delivery that still has the payload."""
        for state in job.subscribers:
            if state.has_delivery and state.outcome is not Outcome.DONE:
                try:
                    subscriber = self.subscribers.named(state.group, state.subscriber)
                except HTTPException:  # it was removed, and has left only finished deliveries
                    continue
                if delivery := subscriber.find(job.message_id):
                    return delivery.message
        return None
