"""Wraps a handler in an inbox, so that it handles each event once.

For example::

    manager.register_subscriber("ship", OrderPaid, once(inbox, "ship", ship))

The handler receives the event and the transaction that marks the event as handled.
"""

from collections.abc import Callable

import attrs

from pragmatic_ddd._loggers import get_logger
from pragmatic_ddd._plain_text import short_repr
from pragmatic_ddd.application.events.dispatch import reject_unfinished
from pragmatic_ddd.application.inbox.arrival import arrival_of, fetched_arrival_of
from pragmatic_ddd.application.inbox.gap_policies import Wait
from pragmatic_ddd.application.inbox.recent_events import RecentEvents
from pragmatic_ddd.application.inputs.arguments import implements, is_callable, non_blank
from pragmatic_ddd.application.message_context import event_fields
from pragmatic_ddd.domain.events import DomainEvent
from pragmatic_ddd.errors import EventGapError
from pragmatic_ddd.ports.inbox import Arrival, EventGap, Handling, IGapPolicy, IInbox

_logger = get_logger(__name__)

_WAIT = Wait()
# Shared, because several handlers can record their events under one subscriber name.
_recent_events = RecentEvents()


@attrs.frozen(kw_only=True)
class OnceSubscriber[EventT: DomainEvent, WorkT]:
    """Calls a handler once per event. Created by ``once`` and called by an event manager.

    Attributes:
        inbox: Records which events were handled.
        subscriber: The name under which the inbox records them.
        handler: Called with the event and the open transaction.
        on_gap: The policy to apply if earlier events are missing.
    """

    inbox: IInbox[WorkT] = attrs.field(validator=implements(IInbox))
    subscriber: str = attrs.field(validator=non_blank())
    handler: Callable[[EventT, WorkT], object] = attrs.field(validator=is_callable())
    on_gap: IGapPolicy = attrs.field(default=_WAIT, validator=implements(IGapPolicy))

    def __call__(self, event: EventT) -> None:
        """Handle an event unless it is a duplicate. See ``IInbox.handle``.

        Raises:
            EventGapError: Earlier events are missing. The event must be redelivered.
            ValueError: The gap policy fetched an event of another aggregate.
            Exception: Any error from ``IInbox.handle`` or the handler.
        """
        arrival = arrival_of(event, self.subscriber)
        result = self._handle(event, arrival, past_gap=False)
        if isinstance(result, EventGap):
            result = self._resolve_gap(event, result)
        if isinstance(result, EventGap):
            raise _gap_error(result)
        if result is Handling.REPEATED:
            _logger.debug(
                "event %s was already handled by %s",
                event.event_id,
                self.subscriber,
                extra=event_fields(event, self.subscriber),
            )
            _recent_events.warn_if_different(self.subscriber, event)
        else:
            _recent_events.add(self.subscriber, event)

    def _handle(self, event: EventT, arrival: Arrival, *, past_gap: bool) -> Handling | EventGap:
        return self.inbox.handle(
            arrival,
            lambda work: reject_unfinished(self.handler(event, work)),
            past_gap=past_gap,
        )

    def _resolve_gap(self, event: EventT, gap: EventGap) -> Handling | EventGap:
        try:
            decision = self.on_gap.decide(gap)
        except Exception:
            # The policy may have read the inbox's database. If that is down, the inbox says so.
            result = self._handle(event, gap.arrival, past_gap=False)
            if isinstance(result, EventGap):
                raise
            return result
        for missing in decision.missing:
            if missing.event_id != gap.arrival.message_id:
                # The handler must accept any event class that the policy fetches.
                self._handle_missing(missing, gap)
        if decision.missing or decision.go_on:
            return self._handle(event, gap.arrival, past_gap=decision.go_on)
        return gap

    def _handle_missing(self, event: DomainEvent, gap: EventGap) -> None:
        handler: Callable[[DomainEvent, WorkT], object] = self.handler  # type: ignore[assignment]
        arrival = fetched_arrival_of(event, gap)
        _check_same_aggregate(arrival, gap.arrival)
        result = self.inbox.handle(arrival, lambda work: reject_unfinished(handler(event, work)))
        if isinstance(result, EventGap):
            raise _gap_error(result)


def once[WorkT, EventT: DomainEvent](
    inbox: IInbox[WorkT],
    subscriber: str,
    handler: Callable[[EventT, WorkT], object],
    *,
    on_gap: IGapPolicy = _WAIT,
) -> OnceSubscriber[EventT, WorkT]:
    """Return a subscriber that calls a handler once for each event.

    Args:
        inbox: Records handled events in the database that the handler writes to.
        subscriber: The name under which events are recorded. Handlers that share a database and
            receive the same events need different names. Keep the name stable: after a rename,
            every event counts as unhandled.
        handler: Called with the event and the inbox's session or unit of work, which it must not
            commit or roll back. If it raises, its writes are rolled back.
        on_gap: The policy to apply if the inbox reports that earlier events are missing.

    Raises:
        TypeError: An argument has the wrong type, or the handler is a coroutine function.
        ValueError: The subscriber's name is blank.
    """
    return OnceSubscriber(inbox=inbox, subscriber=subscriber, handler=handler, on_gap=on_gap)


def _check_same_aggregate(fetched: Arrival, arrival: Arrival) -> None:
    """Reject an event of another aggregate, because handling it would skip its predecessors."""
    actual, expected = (
        (event.aggregate_type or arrival.aggregate_type, event.aggregate_id)
        for event in (fetched, arrival)
    )
    if actual != expected:
        raise ValueError(
            f"event {fetched.message_id} of {actual[0]} {short_repr(actual[1])} was fetched for a "
            f"gap in {expected[0]} {short_repr(expected[1])}: the gap policy must return that "
            "aggregate's events"
        )


def _gap_error(gap: EventGap) -> EventGapError:
    arrival = gap.arrival
    return EventGapError(
        subscriber=arrival.subscriber,
        message_id=arrival.message_id,
        aggregate=(arrival.aggregate_type, arrival.aggregate_id),
        place=str(arrival.place),
        previous=str(arrival.previous),
        last="" if gap.last is None else str(gap.last),
    )
