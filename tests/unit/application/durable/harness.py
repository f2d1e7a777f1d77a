"""A processor and its scheduler, with a scripted store, serializer, handler and rate limit."""

import contextlib
import math
import threading

import attrs

from pragmatic_ddd.application.durable.calls import current_call
from pragmatic_ddd.application.durable.config import DurableConfig
from pragmatic_ddd.application.durable.handler_outages import HandlerOutages
from pragmatic_ddd.application.durable.processing import DeliveryProcessor
from pragmatic_ddd.application.durable.rate_limits import Permit
from pragmatic_ddd.application.durable.scheduler import DeliveryScheduler
from pragmatic_ddd.application.durable.subscribers import DurableHandler, DurableSubscriber
from pragmatic_ddd.application.durable.supervision import WorkerReplaced
from pragmatic_ddd_local import CountingMetrics
from tests.unit.application.durable.builders import Step, batch_of, delay_without_jitter, seconds
from tests.unit.application.durable.primitives import SimulatedLoop, SimulatedWorkers
from tests.unit.application.durable.scripted_store import LEASE_SECONDS, ScriptedStore
from tests.unit.application.durable.simulation import START

POLL_SECONDS = 10
SHUTDOWN_SECONDS = 4


@attrs.define
class ScriptedSerializer:
    errors: dict[str, Exception] = attrs.Factory(dict)

    def deserialize(self, payload, *, event_type, event_version):
        label = payload.decode()
        if error := self.errors.get(label):
            raise error
        return Step(aggregate_id=label[0], event_id=label)


class ScriptedLimiter:
    """Grants a turn at each of the given elapsed seconds, and then none for an hour."""

    def __init__(self, *turns):
        self.turns = list(turns)

    def reserve(self):
        if not self.turns:
            return Permit(START + 3600, START + 3600, is_granted=False)
        return Permit(START + self.turns.pop(0), math.inf, is_granted=True)


class Harness:
    """One process.

    Attributes:
        calls: The labels of each call of a handler, such as ``a1 b1`` for a batch.
        actions: What a handler does for a label: raise an error, or call a function.
        exit_hooks: What Python would call at the end of the main thread.
    """

    def __init__(self, simulation):
        self.simulation = simulation
        self.store = ScriptedStore(simulation)
        self.serializer = ScriptedSerializer()
        self.metrics = CountingMetrics()
        self.loop = SimulatedLoop()
        self.calls = []
        self.actions = {}
        self.exit_hooks = []
        self.use_processor()

    def use_processor(self, **options):
        self.processor = DeliveryProcessor(
            store=self.store,
            serializer=self.serializer,
            metrics=self.metrics,
            delay=delay_without_jitter,
            **options,
        )
        # The constructor takes no clock.
        object.__setattr__(self.processor, "outages", HandlerOutages(self.simulation.monotonic))

    def subscriber(self, name="ship", *, concurrency=1, limiter=None, **handler_options):
        return DurableSubscriber(
            name=name,
            handlers={Step.event_type: DurableHandler(call=self._handle, **handler_options)},
            concurrency=concurrency,
            workers=SimulatedWorkers(self.simulation),
            limiter=limiter,
        )

    def process(self, claimed, subscriber=None, **options):
        """Handle all deliveries of the queues as one batch, without a scheduler."""
        batch = batch_of(claimed)
        subscriber = subscriber or self.subscriber(batch_size=len(batch), **options)
        if all(handler.timeout is None for handler in subscriber.handlers.values()):
            return self.processor.process(subscriber, batch)
        ends = []

        def work():  # not in the test's thread, which could not be abandoned
            with contextlib.suppress(WorkerReplaced):
                ends.append(self.processor.process(subscriber, batch, lambda: ends.append(False)))

        self.simulation.start_thread("worker", work)
        self.simulation.wait(lambda: ends)
        return ends[0]

    def process_in_thread(self, claimed, **options):
        self.simulation.start_thread("worker", lambda: self.process(claimed, **options))
        self.simulation.run()

    def start(self, *subscribers):
        """Start a scheduler, and let it do what is due at once."""
        config = DurableConfig(
            lease=seconds(LEASE_SECONDS),
            poll_interval=seconds(POLL_SECONDS),
            shutdown_timeout=seconds(SHUTDOWN_SECONDS),
        )
        scheduler = DeliveryScheduler(self.processor, subscribers or [self.subscriber()], config)
        scheduler.start(lambda: self.loop)
        self.simulation.run()
        return scheduler

    def take(self, label, duration):
        """Make the call for a label take this many seconds."""
        self.actions[label] = lambda: self.simulation.run(duration)

    def hang(self, label, *, then=None):
        """Make the call for a label wait until the returned event is set, and then raise."""
        gate = threading.Event()

        def wait():
            self.simulation.wait(gate.is_set)
            if then is not None:
                raise then

        self.actions[label] = wait
        return gate

    def hang_in_task(self, label, *, when_cancelled=None):
        """Make the call for a label wait until its task is cancelled, and then raise."""
        gate = self.hang(label, then=when_cancelled)
        wait = self.actions[label]

        def run_task():
            current_call.get().add_task(label, gate.set)
            wait()

        self.actions[label] = run_task

    def block_loop(self, label):
        """Make the task of a label's call block the event loop, until the test resumes that."""

        def block():
            current_call.get().add_task(label, lambda: None)
            self.loop.blocking_task = label
            self.simulation.wait(lambda: self.loop.blocking_task is None)

        self.actions[label] = block

    def _handle(self, events, deliveries):
        self.calls.append(" ".join(event.event_id for event in events))
        for event in events:
            action = self.actions.get(event.event_id)
            if isinstance(action, BaseException):
                raise action
            if action is not None:
                action()
