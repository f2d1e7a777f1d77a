"""Cancelling a job and running one again: confirm, then act."""

import datetime as dt
import uuid
from http import HTTPStatus

import attrs
from starlette.exceptions import HTTPException
from starlette.responses import Response

from pragmatic_ddd._plain_text import short_repr
from pragmatic_ddd.domain.identifiers import uuid7_text
from pragmatic_ddd.errors import EventDeserializationError, OutboxStoreError, SubscriptionError
from pragmatic_ddd_console.dead_letters import MAX_REASON_LENGTH, audit
from pragmatic_ddd_console.rendering import Routes, Visit, bad_request, checking_input
from pragmatic_ddd_console.text import decoded_id
from pragmatic_ddd_console.workers import Workers
from pragmatic_ddd_sqlalchemy.operations import (
    JobOperations,
    JobView,
    Outcome,
    SubscriberOperations,
)

# The browser waits while a cancellation follows a job that a relay is publishing.
_CANCEL_TIMEOUT = dt.timedelta(seconds=10)
_FINISHED = (Outcome.DONE, Outcome.CANCELLED)


@attrs.frozen
class JobActions:
    """The actions on one job, for all its subscribers."""

    jobs: JobOperations
    subscribers: SubscriberOperations
    workers: Workers

    def routes(self) -> Routes:
        """Return the pages by method and path."""
        return {
            ("GET", "/message/rerun"): self.workers.page(self._confirm_rerun),
            ("POST", "/message/rerun"): self._rerun,
            ("GET", "/message/cancel"): self.workers.page(self._confirm_cancel),
            ("POST", "/message/cancel"): self._cancel,
        }

    def _confirm_rerun(self, visit: Visit) -> Response:
        visit.check_writable()
        message_id = visit.query("id")
        try:
            subscribers = self.jobs._review_run_again(message_id)  # noqa: SLF001
        except (SubscriptionError, EventDeserializationError) as error:
            raise _cannot_run_again(error) from None
        # The form has the copy's id, so that submitting it twice enqueues one job.
        return visit.render_form(
            "rerun", job=self._find(message_id), subscribers=subscribers, new_id=uuid7_text()
        )

    async def _rerun(self, visit: Visit) -> Response:
        with checking_input():
            message_id = decoded_id(visit.form.get("id", ""))
            new_id = str(uuid.UUID(visit.form.get("new_id", "")))

        def enqueue() -> None:
            with audit(visit, "run again", "job") as log:
                log(f"requested for {short_repr(message_id)}")
                try:
                    self.jobs.run_again(message_id, by=visit.actor, new_id=new_id)
                except (SubscriptionError, EventDeserializationError) as error:
                    raise _cannot_run_again(error) from None
                except OutboxStoreError:
                    if not self.jobs.find_all([new_id]):
                        raise
                    log(f"was already enqueued as {new_id!r}")
                else:
                    log(f"enqueued as {new_id!r}")

        await self.workers.change(enqueue)
        return visit.redirect("/message", id=new_id, result="copied")

    def _confirm_cancel(self, visit: Visit) -> Response:
        visit.check_writable()
        job = self._cancellable(visit.query("id"))
        return visit.render_form("cancel", job=job, max_reason_length=MAX_REASON_LENGTH)

    async def _cancel(self, visit: Visit) -> Response:
        with checking_input():
            message_id = decoded_id(visit.form.get("id", ""))
        reason = visit.form.get("reason", "").strip()
        if not 1 <= len(reason) <= MAX_REASON_LENGTH:
            raise bad_request(f"Cancelling needs a reason of 1 to {MAX_REASON_LENGTH} characters.")

        def cancel() -> Response:
            job = self._cancellable(message_id)
            with audit(visit, "cancel", "job") as log:
                log(
                    f"requested for {short_repr(message_id)}: {job.event_type!r}, reason {reason!r}"
                )
                report = self.jobs.cancel(
                    [message_id], by=visit.actor, reason=reason, timeout=_CANCEL_TIMEOUT
                )
                log(f"changed {len(report.cancelled)} of 1 jobs")
            if not self.jobs.find_all([message_id]):
                return visit.redirect("/timers", result="none")
            if report.cancelled:
                result = "in_doubt" if report.in_doubt else "cancelled"
                return visit.redirect("/message", id=message_id, result=result)
            obstacle = {**report.left, **report.ignored}[message_id]
            return visit.redirect("/message", id=message_id, result=obstacle.value)

        return await self.workers.change(cancel)

    def _cancellable(self, message_id: str) -> JobView:
        """A service's console must not change the queues of other groups in a shared database."""
        job = self._find(message_id)
        of_all_groups = JobOperations(attrs.evolve(self.subscribers, group=None))
        for view in of_all_groups.find_all([message_id]).values():
            for state in view.subscribers:
                is_queued = state.has_delivery and state.outcome not in _FINISHED
                if is_queued and self.subscribers.group not in (None, state.group):
                    problem = (
                        "Another consumer group has this job in its queue too. Skip it for your "
                        "own subscribers, or run `pragmatic-ddd cancel` to cancel it for all."
                    )
                    raise HTTPException(HTTPStatus.CONFLICT, problem)
        return job

    def _find(self, message_id: str) -> JobView:
        job = self.jobs.find(message_id)
        if job is None:
            problem = (
                f"No job has the id {short_repr(message_id)}. It may have been replaced or purged."
            )
            raise HTTPException(HTTPStatus.NOT_FOUND, problem)
        return job


def _cannot_run_again(error: Exception) -> HTTPException:
    return HTTPException(HTTPStatus.CONFLICT, f"This job cannot run again: {error}")
