"""A delivery store in memory, whose methods a test can make fail or wait."""

import collections
import datetime as dt
import threading

import attrs

from pragmatic_ddd.errors import ClaimLostError
from pragmatic_ddd.ports.deliveries import Claim, Stored
from tests.unit.application.durable.builders import Step, labels_of, queue_of, queues

LEASE_SECONDS = 30


class ScriptedStore:
    """Implements what the package uses of ``IDeliveryStore``. It never retries a failed delivery.

    Attributes:
        waiting: The queues that can be claimed.
        done: The labels of the deliveries that are DONE.
        commits: The same labels, joined for each commit.
        started: The labels whose start is recorded.
        released: The queues whose claims have ended.
        shut_down: The keys of the queues for which a shutdown is recorded.
        probes: The next probe of each subscriber that an error has paused.
        paused: The subscribers that an operator has paused.
        lost: The labels that another process has taken over.
        skipped: The labels that an operator has skipped.
        locked: The keys of the queues whose rows another transaction has locked.
        errors: The error that each method raises.
        times: The elapsed seconds at each call of each method.
    """

    def __init__(self, simulation):
        self.waiting = []
        self.done = []
        self.commits = []
        self.started = set()
        self.released = []
        self.shut_down = []
        self.probes = {}
        self.paused = set()
        self.lost = set()
        self.skipped = set()
        self.locked = set()
        self.errors = {}
        self.times = collections.defaultdict(list)
        self._simulation = simulation
        self._gates = {}

    def hold(self, method):
        """Make the next call of a method wait until the returned event is set."""
        self._gates[method] = threading.Event()
        return self._gates[method]

    def claim(self, requests):
        self._enter("claim")
        return [self._claim(request) for request in requests]

    def store_and_claim(self, events, requests):
        self._enter("store_and_claim")
        new = queues(" ".join(event.message.message_id for event in events))
        claimed = [queue for request in requests for queue in self._take(new, request)]
        self.waiting += new
        supplied = () if new else ["ship"]
        return Stored(subscribers={Step.event_type: ["ship"]}, queues=claimed, supplied=supplied)

    def renew(self, claimed):
        self._enter("renew")
        for queue in claimed:
            queue.deadline = self._simulation.now + LEASE_SECONDS
            queue.is_revoked = self._has_skipped(queue.deliveries)

    def release(self, claimed):
        self._enter("release")
        for queue in claimed:
            if queue.key not in self.locked:
                self._release(queue)
        return [queue for queue in claimed if queue.key in self.locked]

    def abandon(self, claimed):
        self._enter("abandon")
        self.shut_down += [queue.key for queue in claimed]

    def complete(self, deliveries):
        self._enter("complete")
        if not self.lost.isdisjoint(labels_of(deliveries)):
            raise ClaimLostError("another process has taken over")
        self._commit(deliveries)

    def complete_each(self, deliveries):
        self._enter("complete_each")
        return self._commit(_without(self.lost, deliveries))

    def complete_late(self, deliveries):
        self._enter("complete_late")
        return self._commit(_without(self.skipped, deliveries))

    def mark_started(self, delivery):
        self._enter("mark_started")
        if delivery.message.message_id in self.lost:
            return False
        self.started.add(delivery.message.message_id)
        return True

    def unmark_started(self, delivery):
        self._enter("unmark_started")
        self.started.remove(delivery.message.message_id)

    def is_any_skipped(self, deliveries):
        self._enter("is_any_skipped")
        return self._has_skipped(deliveries)

    def is_any_done(self, deliveries):
        self._enter("is_any_done")
        return any(label in self.done for label in labels_of(deliveries))

    def set_probe(self, subscriber, pause):
        self._enter("set_probe")
        self.probes[subscriber] = pause

    def has_work(self, requests):
        names = {request.subscriber for request in requests}
        return any(queue.subscriber in names for queue in self.waiting)

    def _enter(self, method):
        self.times[method].append(self._simulation.elapsed)
        if gate := self._gates.pop(method, None):
            self._simulation.wait(gate.is_set)
        if error := self.errors.get(method):
            raise error

    def _claim(self, request):
        if request.subscriber in self.paused:
            return Claim(is_paused=True)
        claimed = self._take(self.waiting, request)
        return Claim(queues=claimed, next_in=dt.timedelta() if self.has_work([request]) else None)

    def _take(self, available, request):
        own = [queue for queue in available if queue.subscriber == request.subscriber]
        for queue in own[: request.limit]:
            available.remove(queue)
            queue.deadline = self._simulation.now + LEASE_SECONDS
        return own[: request.limit]

    def _release(self, queue):
        self.released.append(attrs.evolve(queue))
        rest = queue.deliveries[queue.finished + queue.unmarked :]
        queue.is_drained = not rest
        if rest and queue.result is None and not queue.is_revoked:
            self.waiting.append(queue_of(*rest, subscriber=queue.subscriber))

    def _commit(self, deliveries):
        self.done += labels_of(deliveries)
        self.commits.append(" ".join(labels_of(deliveries)))
        return deliveries

    def _has_skipped(self, deliveries):
        return not self.skipped.isdisjoint(labels_of(deliveries))


def _without(labels, deliveries):
    return [delivery for delivery in deliveries if delivery.message.message_id not in labels]
