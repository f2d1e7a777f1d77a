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
    """Implements what the package uses of ``IDeliveryStore``, with these differences:

    - It never retries a failed delivery.
    - ``has_work`` ignores claimed queues and pauses.
    - ``store_and_claim`` also claims for a paused subscriber, and behind a waiting or claimed queue
      of the same aggregate. It stores only for the subscriber ``ship``.
    - ``set_probe`` does not pause, and ``release`` counts no takeover for an interrupted call.
    - A takeover counts no crash, and the previous owner can still mark its deliveries.
    - Of a request, it reads only ``subscriber``, ``limit`` and ``held``.

    Attributes:
        waiting: The queues that can be claimed.
        done: The labels of the deliveries that are DONE.
        commits: The same labels, joined for each commit.
        started: The labels whose start is recorded.
        released: The queues whose claims have ended.
        taken_over: The keys of the queues whose expired claims a later claim has recovered.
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
        self.taken_over = []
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
        self._lease_ends = {}
        self._beyond_limit = {}  # the deliveries of each claimed queue that its claim has left out
        self._recovered = set()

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
        is_supplied = not new and not any(self._beyond_limit[queue] for queue in claimed)
        supplied = ["ship"] if is_supplied else ()
        return Stored(subscribers={Step.event_type: ["ship"]}, queues=claimed, supplied=supplied)

    def renew(self, claimed):
        self._enter("renew")
        for queue in claimed:
            if queue.key in self.locked:
                continue
            if self._is_lost(queue):
                queue.deadline = 0
            else:
                queue.deadline = self._extend_lease(queue)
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
        self._recover_expired(request)
        claimed = self._take(self.waiting, request)
        return Claim(queues=claimed, next_in=dt.timedelta() if self.has_work([request]) else None)

    def _recover_expired(self, request):
        for queue, lease_end in list(self._lease_ends.items()):
            is_expired = queue.subscriber == request.subscriber and lease_end < self._simulation.now
            if not is_expired or queue.key in self.locked or self._is_lost(queue):
                continue
            if queue in request.held:
                self._extend_lease(queue)
            else:
                self._take_over(queue)

    def _take_over(self, queue):
        self.taken_over.append(queue.key)
        self._recovered.add(queue)
        unfinished = _without(self.done, queue.deliveries)
        rest = [attrs.evolve(delivery, takeovers=delivery.takeovers + 1) for delivery in unfinished]
        rest += self._beyond_limit.pop(queue, ())
        if rest:
            self.waiting.append(queue_of(*rest, subscriber=queue.subscriber))

    def _take(self, available, request):
        """Claim one delivery of each queue in turn, up to the limit."""
        own = [queue for queue in available if queue.subscriber == request.subscriber]
        turns = [(index, queue) for queue in own for index in range(len(queue.deliveries))]
        turns.sort(key=lambda turn: turn[0])
        shares = collections.Counter(queue for _, queue in turns[: request.limit])
        for queue, share in shares.items():
            available.remove(queue)
            self._beyond_limit[queue] = queue.deliveries[share:]
            queue.deliveries = queue.deliveries[:share]
            queue.deadline = self._extend_lease(queue)
        return list(shares)

    def _extend_lease(self, queue):
        self._lease_ends[queue] = self._simulation.now + LEASE_SECONDS
        return self._lease_ends[queue]

    def _is_lost(self, queue):
        return queue in self._recovered or not self.lost.isdisjoint(labels_of(queue.deliveries))

    def _release(self, queue):
        self.released.append(attrs.evolve(queue))
        self._lease_ends.pop(queue, None)
        if self._is_lost(queue):
            return
        rest = [
            *queue.deliveries[queue.finished + queue.unmarked :],
            *self._beyond_limit.pop(queue, ()),
        ]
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
