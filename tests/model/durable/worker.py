"""A worker's calls to the delivery store, each checked against the reference.

A worker never looks at its deadlines, so it goes on writing after it has lost a claim, as a process
does that was suspended in a handler.
"""

import datetime as dt
import itertools
from collections.abc import Callable, Sequence

import attrs

from pragmatic_ddd.errors import ClaimLostError
from pragmatic_ddd.ports.consumer import ReceivedEvent
from pragmatic_ddd.ports.deliveries import ClaimedQueue, ClaimRequest
from tests.model.durable.reference import JOB, SUBSCRIBERS, WITH_SESSION, Delivery, Event, Reference
from tests.model.durable.system import HOUR, Process

_MAX_POLLS = 200
_claim_numbers = itertools.count()


@attrs.define(eq=False)
class HeldClaim:
    queue: ClaimedQueue
    events: list[int]
    number: int = attrs.field(factory=lambda: next(_claim_numbers))
    is_stopped: bool = False

    @property
    def remaining(self) -> list[int]:
        return self.events[self.queue.finished :]

    @property
    def may_continue(self) -> bool:
        awaits_release = self.is_stopped or self.queue.result or self.queue.unmarked
        return bool(self.remaining) and not awaits_release

    def stop(self) -> None:
        """Record nothing more. The claim is still renewed and released."""
        self.is_stopped = True
        self.queue.result = None
        self.queue.unmarked = 0

    def __str__(self) -> str:
        return f"{self.queue.subscriber} {self.events}"


@attrs.define(eq=False)
class Worker:
    name: str
    process: Process
    reference: Reference
    log: Callable[[str], None]
    claims: list[HeldClaim] = attrs.Factory(list)

    def holds(self, claim: HeldClaim) -> bool:
        return claim.number in self.reference.leases

    def request(self, subscriber: str, limit: int = 1) -> ClaimRequest:
        options = SUBSCRIBERS[subscriber]
        return ClaimRequest(
            subscriber=subscriber,
            dependencies=dict.fromkeys(options.event_types, options.depends_on),
            limit=limit,
            held=[claim.queue for claim in self.claims],
            runs_jobs=JOB in options.event_types,
            marks_deliveries=subscriber == WITH_SESSION,
        )

    def store(self, events: Sequence[Event], idle_subscribers: Sequence[str], limit: int) -> None:
        """Store events, and claim on insert for some subscribers."""
        received = [ReceivedEvent(message=self.process.encode(event)) for event in events]
        requests = [self.request(name, limit) for name in idle_subscribers]
        stored = self.process.store.store_and_claim(received, requests)
        earlier = set(self.reference.deliveries)
        for event in events:
            self.reference.store(event)
        for queue in stored.queues:
            self._accept(queue)
        for name in SUBSCRIBERS:
            queues = [queue for queue in stored.queues if queue.subscriber == name]
            claimed = sum(len(queue.deliveries) for queue in queues)
            assert claimed <= (limit if name in idle_subscribers else 0)
            if name in stored.supplied:
                added = [subscriber for subscriber, _ in self.reference.deliveries.keys() - earlier]
                assert claimed == added.count(name), "a new event would wait for the next poll"
        self.claims.sort(key=str)

    def claim(self, subscribers: Sequence[str], limit: int) -> None:
        """Poll for as long as the store reports more work, as the scheduler does."""
        self.log(f"{self.name} claims for {', '.join(subscribers)} with limit {limit}")
        own_claims = [claim.number for claim in self.claims]
        for subscriber in subscribers:
            self.reference.recover_expired_leases(subscriber, own_claims)
        with_more_work = subscribers
        for _ in range(_MAX_POLLS):
            with_more_work = self._poll(with_more_work, limit)
            if not with_more_work:
                break
        assert not with_more_work, "the scheduler would poll in a busy loop"
        for subscriber in subscribers:
            assert not self.reference.claimable(subscriber), "a due event was not offered"
        # The order of queues that are due at the same time must not affect later random choices.
        self.claims.sort(key=str)

    def _poll(self, subscribers: Sequence[str], limit: int) -> list[str]:
        responses = self.process.store.claim([self.request(name, limit) for name in subscribers])
        with_more_work = []
        for subscriber, response in zip(subscribers, responses, strict=True):
            assert response.is_paused == (subscriber in self.reference.paused)
            assert sum(len(queue.deliveries) for queue in response.queues) <= limit
            for queue in response.queues:
                self._accept(queue)
            if response.next_in == dt.timedelta():
                with_more_work.append(subscriber)
        return with_more_work

    def _accept(self, queue: ClaimedQueue) -> None:
        events = [self.process.decode(delivery).number for delivery in queue.deliveries]
        claim = HeldClaim(queue, events)
        self.log(f"  and gets {claim}")
        deliveries = self._deliveries(claim, events)
        assert len(deliveries) == len(events), "an event that is not stored was claimed"
        self.reference.grant(claim.number, deliveries)
        for actual, expected in zip(queue.deliveries, deliveries, strict=True):
            assert actual.attempts == expected.attempts
            assert actual.failures == expected.failures
            assert actual.crashes == expected.recorded_starts
            assert actual.takeovers or not expected.was_interrupted
        # A session would lock the lease, and only the release of a queue wakes a dependent.
        assert not (queue.is_unqueued and queue.subscriber in (WITH_SESSION, "ordered"))
        self.claims.append(claim)

    def start(self, claim: HeldClaim) -> None:
        self.log(f"{self.name} marks {claim.remaining[0]} as started in {self._describe(claim)}")
        claimed = claim.queue.deliveries[claim.queue.finished]
        is_marked = self.process.store.mark_started(claimed)
        assert is_marked == self.holds(claim)
        if is_marked:
            self._deliveries(claim, claim.remaining)[0].recorded_starts = claimed.crashes + 1

    def complete(self, claim: HeldClaim, count: int = 1) -> bool:
        queue = claim.queue
        events = claim.remaining[:count]
        self.log(f"{self.name} completes {events} in {self._describe(claim)}")
        try:
            self.process.complete(queue.subscriber, queue.deliveries[queue.finished :][:count])
        except ClaimLostError:
            assert not self.holds(claim), "the owner's completion was rejected"
            return False
        assert self.holds(claim), "a stale worker's completion was accepted"
        for delivery in self._deliveries(claim, events):
            self.reference.complete(delivery)
        queue.finished += len(events)
        if queue.is_unqueued and not self.process.has_queue(queue.key):
            del self.reference.leases[claim.number]  # the mark has ended the claim too
        return True

    def renew(self) -> None:
        self.log(f"{self.name} renews its leases")
        self.process.store.renew([claim.queue for claim in self.claims])
        for claim in self.claims:
            assert bool(claim.queue.deadline) == self.reference.renew(claim.number), str(claim)

    def release(self, claims: Sequence[HeldClaim]) -> None:
        self.log(f"{self.name} releases {', '.join(map(self._describe, claims)) or 'nothing'}")
        assert not self.process.store.release([claim.queue for claim in claims])
        for claim in filter(self.holds, claims):
            self._record_progress(claim)
            del self.reference.leases[claim.number]
            if claim.queue.is_drained:
                self._assert_drained(claim)
        self.claims = [claim for claim in self.claims if claim not in claims]

    def _assert_drained(self, claim: HeldClaim) -> None:
        # The commit of a job without a key wakes the workers by itself.
        unfinished = self.reference.unfinished()
        waiting = {delivery.queue for delivery in unfinished if not delivery.event.has_own_key}
        for delivery in self._deliveries(claim, claim.events):
            assert delivery.queue not in waiting, "the next event would wait for the next poll"

    def _record_progress(self, claim: HeldClaim) -> None:
        queue = claim.queue
        for delivery in self._deliveries(claim, claim.remaining[: queue.unmarked]):
            self.reference.complete(delivery)
        for delivery in self._deliveries(claim, claim.events[: queue.finished + queue.unmarked]):
            delivery.is_announced = delivery.is_finished
        if result := queue.result:
            for delivery in self._deliveries(claim, claim.remaining[:1]):
                if not delivery.is_finished:
                    backoff = result.retry_in // HOUR
                    status = result.status.value
                    self.reference.fail(delivery, status, counted=result.counted, backoff=backoff)

    def _deliveries(self, claim: HeldClaim, events: Sequence[int]) -> list[Delivery]:
        """Return the deliveries of these events, except those that have been purged."""
        keys = [(claim.queue.subscriber, number) for number in events]
        return [self.reference.deliveries[key] for key in keys if key in self.reference.deliveries]

    def _describe(self, claim: HeldClaim) -> str:
        return str(claim) if self.holds(claim) else f"{claim} (lost)"
