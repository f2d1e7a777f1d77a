"""Policies for an event that arrives while earlier events of its aggregate are missing.

The policies are::

    Wait             reject the event so that it is redelivered; nothing is lost or reordered
    Fetch            fetch the missing events and handle them first
    Alert            report the gap, skip the missing events and handle the event
    Accept           skip the missing events and handle the event
    StartAnywhere    accept the first event seen for an aggregate, then use another policy

A skipped event that arrives later is dropped with a warning, unless it is a redriven dead letter.
"""

from collections.abc import Callable, Sequence

import attrs

from pragmatic_ddd.application.inbox.arrival import fetched_arrival_of
from pragmatic_ddd.application.inputs.arguments import implements, is_callable
from pragmatic_ddd.domain.callables import synchronous_result
from pragmatic_ddd.domain.events import DomainEvent
from pragmatic_ddd.ports.event_place import BEFORE_ALL, EventPlace
from pragmatic_ddd.ports.inbox import EventGap, GapDecision, IGapPolicy

_WAIT = GapDecision()
_SKIP_GAP = GapDecision(go_on=True)


@attrs.frozen
class Wait:
    """Rejects the event with ``EventGapError``, so that the broker redelivers it later.

    If the missing event never arrives, for example because its outbox row was skipped, the later
    events become dead letters. They are not lost, and an operator can inspect them.
    """

    def decide(self, gap: EventGap) -> GapDecision:  # noqa: ARG002  # required by IGapPolicy
        """Return the decision to wait."""
        return _WAIT


@attrs.frozen
class Accept:
    """Handles the event despite the gap. Ordering and deduplication still apply.

    Use this if the subscriber needs only some of an aggregate's events and the broker preserves
    order. If the broker reorders events, those that arrive late are dropped.
    """

    def decide(self, gap: EventGap) -> GapDecision:  # noqa: ARG002  # required by IGapPolicy
        """Return the decision to skip the gap."""
        return _SKIP_GAP


@attrs.frozen
class Alert:
    """Reports the gap to a callback and then handles the event.

    Attributes:
        tell: Called with the gap, possibly more than once for the same gap. If it raises, the
            event is redelivered.
    """

    tell: Callable[[EventGap], object] = attrs.field(validator=is_callable())

    def decide(self, gap: EventGap) -> GapDecision:
        """Report the gap and return the decision to skip it."""
        synchronous_result("tell", self.tell(gap))
        return _SKIP_GAP


@attrs.frozen
class Fetch:
    """Fetches the missing events and passes them to the same handler first, once each.

    If a gap remains, the event is rejected as with ``Wait``. The handler must accept every event
    class that can be fetched, for example by using ``functools.singledispatch``.

    Attributes:
        bring: Returns the events between ``gap.last`` and ``gap.arrival``, in any order. Events
            that were already handled are ignored. If the result can be incomplete, attach each
            event's message using ``with_origin``. Otherwise the event's predecessor is unknown,
            and events missing before it are skipped.
    """

    bring: Callable[[EventGap], Sequence[DomainEvent]] = attrs.field(validator=is_callable())

    def decide(self, gap: EventGap) -> GapDecision:
        """Return the fetched events in sequence order."""
        return GapDecision(missing=sorted(self.bring(gap), key=lambda event: _place_of(event, gap)))


@attrs.frozen
class StartAnywhere:
    """Accepts the first event that a subscriber sees for an aggregate, at any position.

    Use this for a subscriber that starts in the middle of a history. If its first events arrive
    out of order, the earlier ones are skipped and the subscriber never handles them.

    Attributes:
        otherwise: The policy for all other gaps.
    """

    otherwise: IGapPolicy = attrs.field(factory=Wait, validator=implements(IGapPolicy))

    def decide(self, gap: EventGap) -> GapDecision:
        """Skip the gap if no event was handled yet, or else delegate to ``otherwise``."""
        return _SKIP_GAP if gap.last is None else self.otherwise.decide(gap)


def _place_of(event: DomainEvent, gap: EventGap) -> EventPlace:
    return fetched_arrival_of(event, gap).place or BEFORE_ALL
