"""Proxies that add send and process spans to an event manager."""

import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Self

from pragmatic_ddd.application.outbox.sending.ordered import publishes_runs
from pragmatic_ddd.domain import DomainEvent
from pragmatic_ddd.domain.callables import is_async
from pragmatic_ddd.ports import OutboxMessage, Receipt
from pragmatic_ddd_opentelemetry.conventions import process_span, send_span
from pragmatic_ddd_opentelemetry.spans import Spans


class TracedEventManager:
    """Traces stored messages and subscribers, and forwards everything else."""

    __slots__ = ("__weakref__", "_manager", "_spans")

    def __init__(self, manager: Any, spans: Spans) -> None:  # noqa: ANN401  # any event manager
        self._manager = manager
        self._spans = spans

    def publish_stored(self, message: OutboxMessage) -> Receipt:
        publish: Callable[[OutboxMessage], Receipt] = self._manager.publish_stored
        tracer = self._spans.tracer()
        if tracer is None:
            return publish(message)
        with self._spans.current(tracer, partial(send_span, self._manager, message)):
            return publish(message)

    @property
    def publishes_runs(self) -> bool:
        return publishes_runs(self._manager)

    def publish_runs(
        self, runs: Sequence[Sequence[OutboxMessage]]
    ) -> Sequence[Sequence[Receipt | Exception]]:
        tracer = self._spans.tracer()
        if tracer is None:
            untraced: Sequence[Sequence[Receipt | Exception]] = self._manager.publish_runs(runs)
            return untraced
        started_at_ns = time.time_ns()

        # Afterwards, because only the results show which messages were tried.
        def record(message: OutboxMessage, result: object) -> None:
            describe = partial(send_span, self._manager, message)
            self._spans.end(self._spans.start(tracer, describe, started_at_ns), result)

        try:
            results = [list(run_results) for run_results in self._manager.publish_runs(runs)]
        except BaseException as error:
            for run in runs:
                record(run[0], error)
            raise
        for run, own in zip(runs, results, strict=False):  # the relay reports a mismatch
            for message, result in zip(run, own, strict=False):
                record(message, result)
        return results

    def register_subscriber(
        self,
        code: str,
        event_type: type[DomainEvent],
        handler: Callable[[Any], object],
        **options: object,
    ) -> None:
        def traced(event: DomainEvent) -> object:
            tracer = self._spans.tracer()
            if tracer is None:
                return handler(event)
            with self._spans.current(tracer, partial(process_span, self._manager, code, event)):
                return handler(event)

        # An invalid handler stays unwrapped, so that the event manager rejects it.
        is_valid = callable(handler) and not is_async(handler)  # type: ignore[redundant-expr]
        self._manager.register_subscriber(
            code, event_type, traced if is_valid else handler, **options
        )

    def __enter__(self) -> Self:
        self._manager.__enter__()
        return self

    def __exit__(self, *failure: object) -> None:
        self._manager.__exit__(*failure)

    def __getattr__(self, name: str) -> object:
        return getattr(self._manager, name)

    @property  # type: ignore[misc]  # read-only
    def __class__(self) -> type:  # lets isinstance() see the event manager's class
        return type(self._manager)

    def __repr__(self) -> str:
        return f"<traced {type(self._manager).__name__}>"


class TracedPipelinedEventManager(TracedEventManager):
    """A separate class, because the relay looks for ``publish_many`` on the class."""

    __slots__ = ()

    publish_runs = TracedEventManager.publish_runs  # or the override below would disable runs

    def publish_many(self, messages: Sequence[OutboxMessage]) -> Sequence[Receipt | Exception]:
        tracer = self._spans.tracer()
        if tracer is None:
            untraced: Sequence[Receipt | Exception] = self._manager.publish_many(messages)
            return untraced
        # One span per message, because each may belong to another trace.
        spans = [
            self._spans.start(tracer, partial(send_span, self._manager, message))
            for message in messages
        ]
        try:
            results = list(self._manager.publish_many(messages))
        except BaseException as error:
            for span in spans:
                self._spans.end(span, error)
            raise
        for span, result in zip(spans, results, strict=False):  # the relay reports a mismatch
            self._spans.end(span, result)
        return results
