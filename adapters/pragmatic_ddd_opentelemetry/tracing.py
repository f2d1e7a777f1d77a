"""One trace from the request, through the outbox, to each subscriber.

Both spans are children of the span that was current when the event was stored::

    POST /orders                  stored with the event, as its traceparent header
    ├── send shop.events          one for each attempt of the eager publisher or the relay
    └── process shop.events       one for each call of a subscriber
"""

from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import cast

from opentelemetry.trace import TracerProvider

from pragmatic_ddd.application.durable.config import is_postponement
from pragmatic_ddd.application.inputs.arguments import check_port, check_type, safe_repr
from pragmatic_ddd.application.outbox.encoding import HeaderSource, headers_from
from pragmatic_ddd.application.outbox.sending.ordered import is_pipelined
from pragmatic_ddd.domain import DomainEvent
from pragmatic_ddd.domain.callables import check_synchronous
from pragmatic_ddd.ports import IEventManager
from pragmatic_ddd.ports.message_headers import TRACEPARENT
from pragmatic_ddd_opentelemetry.conventions import batch_span
from pragmatic_ddd_opentelemetry.event_manager import (
    TracedEventManager,
    TracedPipelinedEventManager,
)
from pragmatic_ddd_opentelemetry.spans import Spans


class Tracing:
    """Adds tracing to parts that are wired by hand. ``Application`` does this by itself.

    It does nothing while no tracer provider is configured. Errors in tracing are logged, and
    never fail a commit, a send or a subscriber. Thread-safe.

    Give ``tracing.event_manager(manager)`` to the relay and the eager publisher, and register the
    subscribers with it. Pass ``tracing.headers()`` to ``EventEncoding`` as its ``headers``.

    A ``send`` span in a pipelined batch lasts as long as the batch. A ``process`` span includes the
    commit but not the ``condition``, and exists even for a duplicate that an inbox drops. An event
    that is published without the outbox has no trace headers and no ``send`` span. With a broker, a
    local job has no ``send`` span either, and its ``process`` span is like one without a broker.

    An event with a malformed ``traceparent`` starts new traces, and a ``tracestate`` of more than
    4,096 characters is dropped. A batch links to at most ``OTEL_SPAN_LINK_COUNT_LIMIT`` contexts.

    A ``send`` span has the kind CLIENT, and a ``process`` span CONSUMER. They have these
    attributes, of which a batch keeps those that its events share:

    - ``messaging.system`` is the kind of broker, or ``pragmatic_ddd`` without one.
    - ``messaging.operation.name`` and ``messaging.operation.type`` are ``send`` or ``process``.
    - ``messaging.destination.name`` is the topic, or without a broker the event's name.
    - ``messaging.message.id``, ``cloudevents.event_type`` and ``cloudevents.event_subject`` are the
      event's id, name and aggregate id.
    - ``messaging.message.conversation_id`` is the header ``correlation-id``, if present.
    - ``messaging.destination.subscription.name`` is the subscriber of a ``process`` span, and
      ``messaging.consumer.group.name`` is its group on a broker.
    - ``messaging.batch.message_count`` is the size of a batch with several events.
    - ``error.type`` is the exception's class, unless that is an uncounted ``RetryLater``.

    Database instrumentation traces an event's insert and a subscriber's statements, but not the
    library's background statements. Redis instrumentation does not see the Redis adapter, which
    bypasses redis-py's client class. The ``outbox_tester`` fixture creates no spans.

    Args:
        provider: The tracer provider. Defaults to the global one, which may be set later.

    Raises:
        TypeError: ``provider`` is not a tracer provider.
    """

    def __init__(self, provider: TracerProvider | None = None) -> None:
        if provider is not None:
            check_type("provider", provider, TracerProvider)
        self._spans = Spans(provider)

    def _has_provider(self) -> bool:
        return self._spans.tracer() is not None

    def headers(self, headers: HeaderSource = dict) -> Callable[[], Mapping[str, str]]:
        """Return a function for ``EventEncoding(headers=...)`` that adds the trace context.

        Args:
            headers: Returns the application's own headers. If they include ``traceparent``,
                nothing is added.

        Raises:
            TypeError: ``headers`` is not a synchronous function.
        """
        if not callable(headers):
            raise TypeError(f"headers = {safe_repr(headers)}: expected a function")
        check_synchronous("headers", headers, allow_generator=True)

        def with_trace_context() -> Mapping[str, str]:
            own = headers_from(headers)
            if self._spans.tracer() is None:
                return own
            return own if TRACEPARENT in own else self._spans.current_headers() | own

        return with_trace_context

    def event_manager[ManagerT: IEventManager](self, manager: ManagerT) -> ManagerT:
        """Return a proxy that traces the outbox's sends and the subscribers registered through it.

        The proxy has all members of the event manager. One that is already traced is returned
        unchanged.

        Raises:
            TypeError: ``manager`` is not an event manager.
        """
        check_port("manager", manager, IEventManager)
        if issubclass(type(manager), TracedEventManager):
            return manager
        proxy = TracedPipelinedEventManager if is_pipelined(manager) else TracedEventManager
        return cast("ManagerT", proxy(manager, self._spans))

    def process_span(
        self, manager: IEventManager, subscriber: str, events: Sequence[DomainEvent]
    ) -> AbstractContextManager[None]:
        """Return a context manager that traces one call of an application's subscriber.

        Args:
            manager: The event manager that received the events.
            subscriber: The subscriber's name.
            events: The event, or the events of a batch.
        """
        if (tracer := self._spans.tracer()) is None:
            return nullcontext()
        describe = partial(batch_span, manager, subscriber, events)
        return self._spans.current(tracer, describe, is_expected=is_postponement)
