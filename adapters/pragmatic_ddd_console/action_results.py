"""What to tell the operator after a replay, skip, redrive or discard."""

import datetime as dt
from typing import Literal, NamedTuple

import attrs

from pragmatic_ddd_app.display import counted
from pragmatic_ddd_sqlalchemy.operations import JobView, Outcome, SubscriberOutcome

# By action: what it has done, and what an earlier request has done.
PARTICIPLES = {
    "replay": ("Replayed", "replayed"),
    "skip": ("Skipped", "skipped"),
    "redrive": ("Redrove", "redriven or discarded"),
    "discard": ("Discarded", "redriven or discarded"),
}


class Notice(NamedTuple):
    """A text, and its CSS class."""

    text: str
    style: str


@attrs.frozen(kw_only=True)
class ActionResult:
    """The result of an action, which the address of the next page carries.

    Attributes:
        action: A key of ``PARTICIPLES``.
        noun: What it changes.
        confirmed: The number that the operator has confirmed.
        changed: The number that this request has changed.
        already: The number that needed no change, as after the first half of a double click.
    """

    action: str
    noun: str
    confirmed: int
    changed: int
    already: int

    def notice(self, outcome: Outcome | Literal["ignored"] | None) -> Notice:
        """Describe it. A replay is a success only once ``outcome``, that of its one message, is."""
        done, done_before = PARTICIPLES[self.action]
        sentences = []
        if self.changed or not self.already:
            sentences.append(f"{done} {counted(self.changed, self.noun)}.")
        if self.already:
            if self.action == "replay" and self.noun == "event":
                done_before += " or retried"
            sentences.append(f"{counted(self.already, self.noun)} had already been {done_before}.")
        style = "success"
        if (missed := self.confirmed - self.changed - self.already) > 0:
            cause = "claimed or resolved" if self.noun == "event" else "resolved"
            sentences.append(f"Not changed: {missed:,}, probably {cause} in the meantime.")
            style = ""
        if self.action in ("replay", "redrive") and missed < self.confirmed:
            if outcome is Outcome.FAILED:
                sentences.append("It has failed again.")
                style = "failure"
            elif outcome == "ignored":
                sentences.append("Its saga has ignored it.")
                style = ""
            elif outcome is None:
                sentences.append("Any that fail again return to this list.")
            if style == "success" and outcome not in (Outcome.DONE, Outcome.PUBLISHED):
                style = "progress"
        return Notice(" ".join(sentences), style)


def ignored_by(job: JobView | None, group: str, subscriber: str) -> str | None:
    """Return why this subscriber, a saga, has ignored the event, or ``None`` if it has not."""
    state = job and _state_of(job, group, subscriber)
    return state.reason if state and state.outcome is Outcome.DONE else None


def outcome_of_replay(
    job: JobView, group: str, subscriber: str, replayed_at: dt.datetime | None
) -> Outcome | Literal["ignored"]:
    """Return the outcome for a subscriber, or the job's own. A failed retry counts as failed."""
    if ignored_by(job, group, subscriber):
        return "ignored"
    state = _state_of(job, group, subscriber) or job
    # A replay makes it due at once, so only a later failure can have postponed it.
    is_postponed = state.at and replayed_at and state.at > replayed_at
    return Outcome.FAILED if state.outcome is Outcome.RETRYING and is_postponed else state.outcome


def _state_of(job: JobView, group: str, subscriber: str) -> SubscriberOutcome | None:
    owner = group, subscriber
    return next((own for own in job.subscribers if (own.group, own.subscriber) == owner), None)
