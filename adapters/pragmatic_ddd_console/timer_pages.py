"""The pages of timers: list, show, confirm, and fire or cancel."""

import datetime as dt
from collections.abc import Callable
from http import HTTPStatus

import attrs
from starlette.exceptions import HTTPException
from starlette.responses import Response

from pragmatic_ddd._plain_text import short_repr
from pragmatic_ddd.ports.timers import TimerKind
from pragmatic_ddd_console.dead_letters import MAX_REASON_LENGTH, audit
from pragmatic_ddd_console.rendering import Routes, Visit, bad_request, checking_input
from pragmatic_ddd_console.text import decoded_id
from pragmatic_ddd_console.workers import Workers
from pragmatic_ddd_sqlalchemy.operations import TimerDetail, TimerFilter, TimerOperations

_RESULTS = {
    "fire": "The event is due now. A running process fires it. "
    "A saga's timeout still waits for its instance's earlier events.",
    "none": "Nothing was changed: the event has fired, or was replaced or cancelled.",
}


@attrs.frozen
class TimerPages:
    """The pages of one outbox's timers. A replaced timer has a new id, so an action misses it."""

    operations: TimerOperations | None
    now: Callable[[], dt.datetime]
    workers: Workers

    def routes(self) -> Routes:
        """Return the pages by method and path."""
        return {
            ("GET", "/timers"): self.workers.page(self._list),
            ("GET", "/timer"): self.workers.page(self._timer),
            ("GET", "/timer/confirm"): self.workers.page(self._confirm),
            ("POST", "/timer/confirm"): self._act,
        }

    def _list(self, visit: Visit) -> Response:
        tab, keys = visit.choice("show", ["overdue", *TimerKind]), visit.message_filter()
        where = TimerFilter(
            overdue=tab == "overdue",
            kind=TimerKind.__members__.get(tab or ""),
            event_type=keys.event_type,
            aggregate_type=keys.aggregate_type,
            aggregate_id=keys.aggregate_id,
        )
        with checking_input():
            after = visit.query("after") or None
            page = self.operations and self.operations.search(where, after=after)
        result = _RESULTS.get(visit.query("result"))
        return visit.render("timers", page=page, tab=tab, result=result, now=self.now())

    def _timer(self, visit: Visit) -> Response:
        if self._is_cancelled(visit.query("id")):
            return visit.redirect("/message", id=visit.query("id"))
        detail = self._find(visit)
        if detail.entry.fire_at is None and visit.jobs([detail.entry.id]):
            return visit.redirect("/message", id=detail.entry.id)  # it has the saga's result
        return visit.render("timer", detail=detail, now=self.now())

    def _confirm(self, visit: Visit) -> Response:
        visit.check_writable()
        action = _action(visit.query("action"))
        if self._is_cancelled(visit.query("id")):
            return visit.redirect("/message", id=visit.query("id"))
        return visit.render_form(
            "timer_confirm",
            action=action,
            timer=self._find(visit).entry,
            now=self.now(),
            max_reason_length=MAX_REASON_LENGTH,
        )

    async def _act(self, visit: Visit) -> Response:
        action, timers = _action(visit.form.get("action", "")), self.operations
        with checking_input():
            timer_id = decoded_id(visit.form.get("id", ""))
        reason = visit.form.get("reason", "").strip()
        if action == "cancel" and not 1 <= len(reason) <= MAX_REASON_LENGTH:
            raise bad_request(f"Cancelling needs a reason of 1 to {MAX_REASON_LENGTH} characters.")

        def change() -> int:
            if timers is None or (found := timers.find(timer_id)) is None:
                return 0
            timer = found.entry
            with audit(visit, action, "timer") as log:
                owner = f"{timer.aggregate_type!r} {timer.aggregate_id!r}"
                log(
                    f"requested for {short_repr(timer_id)}: {timer.event_type!r} as {timer.name!r} "
                    f"of {owner}"
                )
                if action == "fire":
                    changed = timers.fire([timer_id])
                else:
                    changed = timers.cancel([timer_id], by=visit.actor, reason=reason)
                log(f"changed {changed} of 1 timers")
            return changed

        def change_and_report() -> Response:
            changed = change()
            if action == "cancel" and (changed or self._is_cancelled(timer_id)):
                result = "timer_cancelled" if changed else "timer_already_cancelled"
                return visit.redirect("/message", id=timer_id, result=result)
            if action == "fire" and not changed and _has_fired(visit, timer_id):
                return visit.redirect("/message", id=timer_id, result="fired")
            return visit.redirect("/timers", result=action if changed else "none")

        return await self.workers.change(change_and_report)

    def _is_cancelled(self, timer_id: str) -> bool:
        """A recurring timer returns under the id of its cancellation."""
        timers = self.operations
        if timers is None or timers.find(timer_id) is not None:
            return False
        return timers.find_cancelled(timer_id) is not None

    def _find(self, visit: Visit) -> TimerDetail:
        timer_id = visit.query("id")
        if self.operations is None or (detail := self.operations.find(timer_id)) is None:
            problem = (
                f"There is no timer {short_repr(timer_id)}. It may have fired, or been cancelled."
            )
            raise HTTPException(HTTPStatus.NOT_FOUND, problem)
        return detail


def _has_fired(visit: Visit, timer_id: str) -> bool:
    """Return whether the event of a timer that cannot fire any more has moved on."""
    return any(not job.is_cancelled_timer for job in visit.jobs([timer_id]).values())


def _action(action: str) -> str:
    if action not in ("fire", "cancel"):
        raise bad_request(f"action must be fire or cancel, got {short_repr(action)}")
    return action
