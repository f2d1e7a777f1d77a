"""Compares an outcome with that of a service whose broker forgets nothing.

There, each subscriber gets its events once, and in the order of their aggregate. An outcome may
differ only by a limit in ``docs/limits/data-loss.md``, and only for the events that the limit
names. No limit allows a repeat.
"""

import collections

import attrs

from tests.adapters.app.runtime.absence.generated_stories import (
    ERASED,
    FOREIGN,
    JOB,
    MINUTE,
    VERSIONED,
    Event,
    Story,
)
from tests.adapters.app.runtime.absence.shop import Invoice
from tests.support.durable.service import HOUR, Echo, Step

SUBSCRIBERS = {"ledger": [Step, Echo], "mail": [Echo], "invoices": [Invoice], "audit": [Step]}


@attrs.define
class Facts:
    """What happened in a story. The sets have labels, unless they are named for subscribers.

    Attributes:
        read: What the group had read when the absence began, and the subscribers changed.
        skipped: Deliveries of ``ledger`` that an operator has skipped.
        rolled_back: Events whose outbox rows a restore has lost.
        subscribers_with_history: Those that had handled an event before the backlog.
        has_handled: Whether the group had handled a delivery before the absence.
        passed_over: Unread events that an operator has skipped, or another database has read.
        dropped: What the broker has deleted.
        has_waited: Whether a consumer has waited for its position.
    """

    sent: list[Event] = attrs.Factory(list)
    read: set[str] = attrs.Factory(set)
    skipped: set[str] = attrs.Factory(set)
    rolled_back: set[str] = attrs.Factory(set)
    subscribers_with_history: set[str] = attrs.Factory(set)
    has_handled: bool = False
    handled_before_removal: set[str] = attrs.Factory(set)
    passed_over: set[str] = attrs.Factory(set)
    purged_by_age: set[str] = attrs.Factory(set)
    dropped: set[str] = attrs.Factory(set)
    has_waited: bool = False
    handled: dict[str, list[str]] = attrs.Factory(dict)


@attrs.frozen
class Oracle:
    story: Story
    facts: Facts

    def violations(self):
        found = []
        if self.facts.has_waited and "the position" not in self.story.forgets:
            found.append("the consumer waited, although it had a position")
        for subscriber, kinds in SUBSCRIBERS.items():
            handled = self.facts.handled.get(subscriber, [])
            counts = collections.Counter(handled)
            events = [event for event in self.facts.sent if event.kind in kinds]
            for event in events:
                count = counts.pop(event.label, 0)
                if count not in self._allowed_counts(subscriber, event):
                    found.append(f"{subscriber} got {event} {count} times")
            found += [f"{subscriber} got the unknown event {label}" for label in counts]
            found += self._reorderings(subscriber, events, handled)
        return found

    def _allowed_counts(self, subscriber, event):
        if event.label[0] == ERASED and event.label in self.facts.dropped:  # its last copy
            return {0}
        if self._is_due(subscriber, event):
            return {0, 1} if self._may_be_lost(event) else {1}
        return {0, 1} if self._may_be_unexpected(subscriber, event) else {0}

    def _reorderings(self, subscriber, events, handled):
        ordered = collections.defaultdict(list)
        for event in events:
            if event.label in handled and not self._may_be_late(subscriber, event):
                ordered[event.label[0]].append(event.label)
        ordered.pop(JOB, None)  # jobs without a key have no order
        return [
            f"{subscriber} got {received}"
            for labels in ordered.values()
            if (received := sorted(labels, key=handled.index)) != labels
        ]

    def _is_due(self, subscriber, event):
        """Return whether the subscriber gets the event if the broker forgets nothing."""
        if event.label in self.facts.passed_over:
            return False
        if subscriber == "audit":
            return "add subscriber" in self.story.actions and event.label not in self.facts.read
        if subscriber == "mail" and "remove subscriber" in self.story.actions:
            return event.label in self.facts.handled_before_removal
        return event.label not in self.facts.skipped

    def _may_be_lost(self, event):
        """The table in "Events expire on the broker while no worker reads them"."""
        facts = self.facts
        if event.label not in facts.dropped or event.label in facts.read:
            return False
        return (
            event.label[0] in FOREIGN
            or self._has_no_row(event)
            or self._is_never_absent
            or (not facts.has_handled and event.kind is not Invoice)
            or self._is_far_behind_without_successor(event)
            or self._precedes_first_delivery(event)
        )

    @property
    def _is_never_absent(self):
        return self.story.absence < HOUR or self.story.start == "not receiving first"

    def _has_no_row(self, event):
        """A purge by age alone, or a restore, has left only the broker's copy."""
        return event.label in self.facts.purged_by_age | self.facts.rolled_back

    def _is_far_behind_without_successor(self, event):
        """The row "A part of the consumer's backlog at the stop"."""
        story = self.story
        if story.lagging is None or story.lag <= 30 * MINUTE or event not in story.backlog:
            return False
        later = [*story.at_stop, *story.missed[0], *story.missed[1], *story.before_start]
        aggregates = {successor.label[0] for successor in later} - {JOB}
        return event.label[0] not in aggregates

    def _precedes_first_delivery(self, event):
        """The second case in "Recovered events overtake a very old backlog"."""
        story = self.story
        if story.lagging is None or event not in story.backlog + story.at_stop:
            return False
        without_history = SUBSCRIBERS.keys() - {"audit"} - self.facts.subscribers_with_history
        return any(event.kind in SUBSCRIBERS[name] for name in without_history)

    def _may_be_unexpected(self, subscriber, event):
        """The section "A returning worker handles events that you did not expect"."""
        if subscriber == "audit" and "add subscriber" not in self.story.actions:
            return False
        if subscriber == "mail" and "remove subscriber" in self.story.actions:
            return False
        if event.label in self.facts.passed_over:
            return self.story.forgets != "nothing"
        return self._is_read_again(subscriber, event)

    def _is_read_again(self, subscriber, event):
        """A subscriber that was added gets the old events that its group reads again."""
        story = self.story
        reads_again = "the position" in story.forgets or story.repair in ("rewind", "resend")
        return subscriber == "audit" and reads_again and event.label in self.facts.read

    def _may_be_late(self, subscriber, event):
        if self._is_read_again(subscriber, event):
            return event.label[0] not in VERSIONED
        if event.label in self.facts.read:
            return False
        if self._is_never_absent:  # "An event that you resend is handled after later ones"
            return self.story.repair == "resend" and "a prefix" in self.story.forgets
        # The copy cannot take these along, so it overtakes the broker's copies.
        return self._has_no_row(event) or self._precedes_first_delivery(event)
