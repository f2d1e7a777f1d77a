"""Dispatches one event to its subscribers in dependency order.

``Dispatcher.dispatch`` does this in the calling thread. An event manager with its own threads uses
the individual steps::

    progress = dispatcher.begin(event)
    while ready := progress.ready():
        for subscriber in ready:
            progress.record(dispatcher.call(subscriber, event))
"""

import contextvars
import enum
import functools
import inspect
import threading
import time
from collections.abc import Callable, Collection, Iterable
from concurrent.futures import Future

import attrs

from pragmatic_ddd.application.call_timing import report_call
from pragmatic_ddd.application.events.handler_errors import as_failure, is_from_signal
from pragmatic_ddd.application.events.subscribers import SubscriberRegistry
from pragmatic_ddd.application.inputs.arguments import implements, of_type
from pragmatic_ddd.application.logs.log_lines import error_text
from pragmatic_ddd.application.metrics import NoMetrics, record_metric, wants_call_times
from pragmatic_ddd.domain.callables import is_true
from pragmatic_ddd.domain.event_snapshot import snapshot_of
from pragmatic_ddd.domain.events import DomainEvent
from pragmatic_ddd.ports.metrics import IEventMetrics
from pragmatic_ddd.ports.subscribers import Subscriber

current_call: contextvars.ContextVar[tuple[Subscriber, DomainEvent]] = contextvars.ContextVar(
    "call"
)
"""The latest call of ``run_in_worker``, so that a slow one can be named."""


class Outcome(enum.Enum):
    """The result of dispatching an event to one subscriber.

    Attributes:
        SUCCEEDED: The handler returned.
        NOT_WANTED: The condition was false. Dependent subscribers still run.
        FAILED: The handler or the condition raised an error.
        HELD_BACK: The handler was not called, because a dependency failed or was held back.
    """

    SUCCEEDED = "succeeded"
    NOT_WANTED = "not wanted"
    FAILED = "failed"
    HELD_BACK = "held back"


@attrs.frozen
class SubscriberOutcome:
    """The outcome of one subscriber.

    Attributes:
        subscriber: The subscriber.
        outcome: Its result.
        error: The exception, if it failed.
    """

    subscriber: Subscriber
    outcome: Outcome
    error: Exception | None = None


@attrs.define
class DispatchProgress:
    """The progress of one event through its subscribers. Thread-safe."""

    _waiting: dict[str, Subscriber]
    _pending: set[str] = attrs.field(init=False)
    _outcomes: list[SubscriberOutcome] = attrs.field(factory=list, init=False)
    _lock: threading.Lock = attrs.field(factory=threading.Lock, init=False, repr=False)

    def __attrs_post_init__(self) -> None:
        self._pending = set(self._waiting)

    def ready(self) -> list[Subscriber]:
        """Remove and return the subscribers whose dependencies are met, in registration order."""
        if not self._waiting:  # nothing is ever added
            return []
        with self._lock:
            ready = [waiting for waiting in self._waiting.values() if self._is_ready(waiting)]
            for subscriber in ready:
                del self._waiting[subscriber.code]
        return ready

    def record(self, outcome: SubscriberOutcome) -> None:
        """Record an outcome. A failure holds back all dependent subscribers."""
        with self._lock:
            self._outcomes.append(outcome)
            if outcome.outcome is Outcome.FAILED:
                self._hold_back(outcome.subscriber.code)
            else:
                self._pending.discard(outcome.subscriber.code)

    def outcomes(self) -> list[SubscriberOutcome]:
        """Return the outcomes so far, in the order in which they were recorded."""
        with self._lock:
            return list(self._outcomes)

    def failures(self) -> list[SubscriberOutcome]:
        """Return the outcomes of the failed subscribers."""
        return [result for result in self.outcomes() if result.outcome is Outcome.FAILED]

    def _is_ready(self, subscriber: Subscriber) -> bool:
        return subscriber.depends_on.isdisjoint(self._pending)

    def _hold_back(self, code: str) -> None:
        for subscriber in list(self._waiting.values()):
            if code in subscriber.depends_on and subscriber.code in self._waiting:
                del self._waiting[subscriber.code]
                self._outcomes.append(SubscriberOutcome(subscriber, Outcome.HELD_BACK))
                self._hold_back(subscriber.code)


@attrs.define
class Dispatcher:
    """Calls subscribers. The caller decides whether and when to retry.

    Attributes:
        registry: The subscribers.
        metrics: Counts each call.
    """

    registry: SubscriberRegistry = attrs.field(validator=of_type(SubscriberRegistry))
    metrics: IEventMetrics = attrs.field(factory=NoMetrics, validator=implements(IEventMetrics))

    def dispatch(
        self,
        event: DomainEvent,
        *,
        subscriber: str | None = None,
        only_this: bool = False,
        final: bool = True,
    ) -> list[SubscriberOutcome]:
        """Call all subscribers of an event in this thread, each at most once.

        They share a copy of the current context, so the context variables that they set do not
        reach the caller or the next event.

        Args:
            event: The event to dispatch.
            subscriber: The code of the subscriber to call, or ``None`` for all.
            only_this: With ``subscriber``, skip the subscribers that depend on it.
            final: Whether this is the last attempt.

        Returns:
            One outcome per subscriber. Their exceptions are in the outcomes and are not raised.

        Raises:
            SubscriptionError: There is no such subscriber.
        """
        progress = self.begin(event, subscriber=subscriber, only_this=only_this)
        context = contextvars.copy_context()
        while ready := progress.ready():
            for next_subscriber in ready:
                progress.record(context.run(self.call, next_subscriber, event, final=final))
        return progress.outcomes()

    def begin(
        self, event: DomainEvent, *, subscriber: str | None = None, only_this: bool = False
    ) -> DispatchProgress:
        """Return a ``DispatchProgress`` with the subscribers to call for an event.

        Raises:
            SubscriptionError: There is no such subscriber.
        """
        found = self.registry.of(event.event_type)
        if subscriber is None:
            return DispatchProgress(found)
        codes = {self.registry.one(event.event_type, subscriber).code}
        if not only_this:
            codes |= self.registry.followers(event.event_type, subscriber)
        return DispatchProgress(
            {code: candidate for code, candidate in found.items() if code in codes}
        )

    def call(
        self,
        subscriber: Subscriber,
        event: DomainEvent,
        *,
        final: bool = True,
        is_useless: Callable[[Exception], bool] | None = None,
    ) -> SubscriberOutcome:
        """Call one subscriber once, and return its outcome instead of raising its exception.

        Args:
            subscriber: The subscriber to call.
            event: The event to pass to it.
            final: Whether this is the last attempt.
            is_useless: Returns whether an error is permanent, which makes this the last attempt.
        """
        outcome = self.run(subscriber, event)
        if outcome.error is not None:
            is_last = final or (is_useless is not None and is_useless(outcome.error))
            record_metric(
                self.metrics.consume_failed, event.event_type, subscriber.code, final=is_last
            )
        return outcome

    def run(self, subscriber: Subscriber, event: DomainEvent) -> SubscriberOutcome:
        """Like ``call``, but leave it to the caller to count a failure."""
        try:
            event = snapshot_of(event)  # changes must not reach other subscribers or a retry
            condition = subscriber.condition
            if condition is not None and not is_true("condition", condition(event)):
                return SubscriberOutcome(subscriber, Outcome.NOT_WANTED)
            handler: Callable[[DomainEvent], object] = subscriber.handler
            if wants_call_times(self.metrics):
                handler = functools.partial(self._call_timed, subscriber)
            reject_unfinished(handler(event))
        except Exception as error:  # noqa: BLE001  # returned in the outcome
            return SubscriberOutcome(subscriber, Outcome.FAILED, error)
        record_metric(self.metrics.consumed, event.event_type, subscriber.code)
        return SubscriberOutcome(subscriber, Outcome.SUCCEEDED)

    def run_in_worker(self, subscriber: Subscriber, event: DomainEvent) -> SubscriberOutcome:
        """Like ``run``, but even ``SystemExit`` is a failure, unless a signal has caused it."""
        current_call.set((subscriber, event))
        try:
            return self.run(subscriber, event)
        except BaseException as error:
            if isinstance(error, Exception) or is_from_signal(error):
                raise
            return SubscriberOutcome(subscriber, Outcome.FAILED, as_failure(error))

    def _call_timed(self, subscriber: Subscriber, event: DomainEvent) -> None:
        handler: Callable[[DomainEvent], object] = subscriber.handler
        started_at = time.monotonic()
        handled = []
        try:
            reject_unfinished(handler(event))
            handled.append(event)
        finally:
            report_call(self.metrics, subscriber.code, started_at, handled)


def summary(outcomes: Iterable[SubscriberOutcome]) -> str:
    """Return a line such as ``mail: failed, TimeoutError: timed out; stock: succeeded``."""
    return "; ".join(_line(outcome) for outcome in outcomes) or "no subscribers"


def cause(failures: Collection[SubscriberOutcome]) -> Exception | None:
    """Return the error of a single failure, or an ``ExceptionGroup`` of several."""
    errors = [failure.error for failure in failures if failure.error is not None]
    if len(errors) > 1:
        return ExceptionGroup("subscribers failed", errors)
    return errors[0] if errors else None


def _line(outcome: SubscriberOutcome) -> str:
    line = f"{outcome.subscriber.code}: {outcome.outcome.value}"
    if outcome.error is None:
        return line
    return f"{line}, {type(outcome.error).__name__}: {error_text(outcome.error)}"


def reject_unfinished(result: object) -> None:
    """Raise ``TypeError`` if a handler returned a future, an awaitable or a generator."""
    if result is None:
        return
    is_later = isinstance(result, Future) or inspect.isawaitable(result)
    if is_later or inspect.isgenerator(result) or inspect.isasyncgen(result):
        if inspect.iscoroutine(result):
            result.close()
        raise TypeError(
            f"the handler returned a {type(result).__name__}; handlers must finish their work "
            f"before returning (async and generator handlers are not supported)"
        )
