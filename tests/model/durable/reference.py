"""The specified behaviour of deliveries and timers. It imports nothing from the library.

All times are in hours.
"""

import copy

import attrs

LEASE = 2
RETENTION = 4
SAGA = "model.checkout"
SAGA_KEYS = ("x", "y")
PLACED = "model.placed"
PAID = "model.paid"
EXPIRED = "model.expired"
JOB = "model.notify"
WITH_SESSION = "jobs_with_session"


@attrs.frozen
class Subscriber:
    event_types: tuple[str, ...]
    is_ordered: bool = True
    delay: int = 0
    depends_on: tuple[str, ...] = ()


SUBSCRIBERS = {
    "ordered": Subscriber((PLACED, PAID, JOB)),
    "unordered": Subscriber((PLACED, JOB), is_ordered=False),
    "delayed": Subscriber((PLACED,), delay=2),
    "dependent": Subscriber((PLACED, PAID, JOB), depends_on=("ordered",)),
    "jobs": Subscriber((JOB,)),
    WITH_SESSION: Subscriber((JOB,)),
    SAGA: Subscriber((PAID, EXPIRED)),
}


@attrs.frozen(kw_only=True)
class Event:
    """An event or a job. Its number is unique in a run, and increases with time."""

    number: int
    message_id: str
    event_type: str
    aggregate: tuple[str, str]
    saga_key: str

    @property
    def identity(self) -> tuple[object, ...]:
        """What a duplicate has in common with its original. An aggregate can be renamed."""
        return self.message_id, self.event_type, self.aggregate[1]

    @property
    def has_own_key(self) -> bool:
        """Whether it is a job that was given no key, and so has a generated one."""
        return self.aggregate[1].endswith(self.message_id)

    def __str__(self) -> str:
        aggregate = " ".join(self.aggregate)
        return f"{self.number} ({self.event_type} of {aggregate}, saga key {self.saga_key})"


@attrs.define(eq=False)
class Delivery:
    subscriber: str
    event: Event
    stored_at: int
    due_at: int
    status: str = "PENDING"
    attempts: int = 0
    failures: int = 0
    recorded_starts: int = 0
    was_interrupted: bool = False
    finished_at: int | None = None
    # Dependents may notice a completion only after the release, or after some time.
    is_announced: bool = False

    @property
    def is_finished(self) -> bool:
        return self.finished_at is not None

    @property
    def is_blocking(self) -> bool:
        return self.status in ("RETRYING", "FAILED")

    @property
    def queue(self) -> tuple[str, object]:
        is_ordered = SUBSCRIBERS[self.subscriber].is_ordered
        return self.subscriber, self.event.aggregate if is_ordered else self.event.number


@attrs.define
class Lease:
    subscriber: str
    queue: tuple[str, object]
    deliveries: list[Delivery]
    expires_at: int
    has_shut_down: bool = False


@attrs.define
class Timer:
    event: Event
    due_at: float
    has_fired: bool = False

    @property
    def is_timeout(self) -> bool:
        return self.event.event_type == EXPIRED


class Reference:
    """What the database should contain."""

    def __init__(self) -> None:
        self.now = 0
        self.received: list[Event] = []
        self.purged_ids: set[str] = set()
        # By subscriber and event number, in arrival order.
        self.deliveries: dict[tuple[str, int], Delivery] = {}
        # By claim number. An expired lease stays valid until it is taken over.
        self.leases: dict[int, Lease] = {}
        self.paused: set[str] = set()
        # By owner and name.
        self.timers: dict[tuple[tuple[str, str], str], Timer] = {}
        self.outbox: list[int] = []
        self.saga_logs: dict[str, list[int]] = {key: [] for key in SAGA_KEYS}
        # The jobs whose handler has written to its session.
        self.effects: list[int] = []

    def pass_time(self, hours: int) -> None:
        self.now += hours
        for delivery in self.deliveries.values():
            delivery.is_announced = delivery.is_finished

    def restore(self, backup: "Reference") -> None:
        vars(self).update(vars(copy.deepcopy(backup)))

    # Storing

    def store(self, event: Event) -> None:
        # Only a version shows that an event is late.
        is_known = event.event_type != JOB and any(
            number == event.number for _, number in self.deliveries
        )
        for name, subscriber in SUBSCRIBERS.items():
            if event.event_type not in subscriber.event_types:
                continue
            delivery = Delivery(name, event, self.now, self.now + subscriber.delay)
            # Another subscriber's row proves that this is a late copy, even if this one's is gone.
            if not (is_known and self._has_later_event(delivery)):
                self.deliveries.setdefault((name, event.number), delivery)

    def _has_later_event(self, delivery: Delivery) -> bool:
        return any(
            other.queue == delivery.queue and other.event.number > delivery.event.number
            for other in self.deliveries.values()
        )

    def purge(self) -> int:
        expired = [
            key
            for key, delivery in self.deliveries.items()
            if delivery.is_finished and delivery.finished_at + RETENTION <= self.now
        ]
        for key in expired:
            self.purged_ids.add(self.deliveries.pop(key).event.message_id)
        return len(expired)

    # Claiming

    def unfinished(self, subscriber: str | None = None) -> list[Delivery]:
        return [
            delivery
            for delivery in self.deliveries.values()
            if not delivery.is_finished and subscriber in (None, delivery.subscriber)
        ]

    def queued_with(self, delivery: Delivery) -> list[Delivery]:
        return [other for other in self.unfinished() if other.queue == delivery.queue]

    def claim_on(self, delivery: Delivery) -> int | None:
        claims = (claim for claim, lease in self.leases.items() if lease.queue == delivery.queue)
        return next(claims, None)

    def dependencies(self, delivery: Delivery) -> list[Delivery]:
        names = SUBSCRIBERS[delivery.subscriber].depends_on
        keys = [(name, delivery.event.number) for name in names]
        return [self.deliveries[key] for key in keys if key in self.deliveries]

    def obstacle(self, delivery: Delivery) -> str | None:
        """Return why a delivery cannot be claimed, apart from its position in the queue."""
        if delivery.status not in ("PENDING", "RETRYING"):
            return f"it is {delivery.status}"
        if delivery.subscriber in self.paused:
            return "its subscriber is paused"
        if delivery.due_at > self.now:
            return "it is not due"
        if self.claim_on(delivery) is not None:
            return "its queue is leased"
        if not all(dependency.is_finished for dependency in self.dependencies(delivery)):
            return "its dependency is unfinished"
        return None

    def claimable(self, subscriber: str) -> list[Delivery]:
        """Return the deliveries that a worker must be offered now."""
        return [
            delivery
            for delivery in self.unfinished(subscriber)
            if self.obstacle(delivery) is None
            and self.queued_with(delivery)[0] is delivery
            and all(dependency.is_announced for dependency in self.dependencies(delivery))
        ]

    def recover_expired_leases(self, subscriber: str, own_claims: list[int]) -> None:
        if subscriber in self.paused:
            return
        for claim, lease in list(self.leases.items()):
            if lease.subscriber != subscriber or lease.expires_at > self.now:
                continue
            if claim in own_claims:
                self.renew(claim)
                continue
            self._end_lease(claim)

    def _end_lease(self, claim: int) -> None:
        lease = self.leases.pop(claim)
        for delivery in lease.deliveries:
            delivery.was_interrupted = True
        for delivery in self.unfinished():
            if lease.has_shut_down and delivery.queue == lease.queue:
                delivery.recorded_starts = 0

    def grant(self, claim: int, deliveries: list[Delivery]) -> None:
        """Check a claim. The store is free to choose how much of a queue it includes."""
        for delivery in deliveries:
            obstacle = self.obstacle(delivery)
            assert obstacle is None, f"event {delivery.event} was claimed, but {obstacle}"
        first = deliveries[0]
        assert deliveries == self.queued_with(first)[: len(deliveries)], "an event was overtaken"
        self.leases[claim] = Lease(first.subscriber, first.queue, deliveries, self.now + LEASE)

    def renew(self, claim: int) -> bool:
        if claim in self.leases:
            self.leases[claim].expires_at = self.now + LEASE
        return claim in self.leases

    # Handling

    def complete(self, delivery: Delivery) -> None:
        self._finish(delivery, "DONE")
        event = delivery.event
        is_cancelled = event.event_type == EXPIRED and not self.remove_timer(event)
        if delivery.subscriber == SAGA and not is_cancelled:
            self.saga_logs[event.saga_key].append(event.number)
        if delivery.subscriber == WITH_SESSION:
            self.effects.append(event.number)

    def fail(self, delivery: Delivery, status: str, *, counted: bool, backoff: int) -> None:
        delivery.status = status
        delivery.attempts += counted
        delivery.failures += 1
        delivery.recorded_starts = 0
        delivery.due_at = self.now + backoff

    def _finish(self, delivery: Delivery, status: str) -> None:
        assert not delivery.is_finished, f"event {delivery.event} was repeated"
        is_first = self.queued_with(delivery)[0] is delivery
        assert is_first or status == "SKIPPED", f"event {delivery.event} overtook another"
        delivery.status = status
        delivery.finished_at = self.now

    # Operating

    def replay(self, delivery: Delivery) -> bool:
        if not self._take_for_operator(delivery):
            return False
        delivery.due_at = self.now
        if delivery.status == "FAILED":
            delivery.status = "PENDING"
            delivery.attempts = 0
            delivery.failures = 0
            delivery.recorded_starts = 0
        return True

    def skip(self, delivery: Delivery) -> bool:
        """Skip any unfinished delivery. The holder of a running one has ended its lease by now."""
        if delivery.is_finished:
            return False
        claim = self.claim_on(delivery)
        if claim is not None and self.leases[claim].expires_at <= self.now:
            self._end_lease(claim)
        self._finish(delivery, "SKIPPED")
        delivery.is_announced = True
        self.remove_timer(delivery.event)
        return True

    def _take_for_operator(self, delivery: Delivery) -> bool:
        if not delivery.is_blocking:
            return False
        claim = self.claim_on(delivery)
        if claim is not None and self.leases[claim].expires_at > self.now:
            return False
        if claim is not None:
            self._end_lease(claim)
        return True

    # Timers

    def cancel_timers(self, owner: tuple[str, str], name: str | None) -> None:
        for timer_owner, timer_name in list(self.timers):
            if timer_owner == owner and name in (None, timer_name):
                del self.timers[owner, timer_name]

    def remove_timer(self, event: Event) -> bool:
        for key, timer in self.timers.items():
            if timer.event == event:
                del self.timers[key]
                return True
        return False

    def due_timers(self) -> list[Timer]:
        waiting = [timer for timer in self.timers.values() if not timer.has_fired]
        due = [timer for timer in waiting if timer.due_at <= self.now]
        return sorted(due, key=lambda timer: (timer.due_at, timer.event.number))

    def is_held(self, timer: Timer) -> bool:
        """Return whether a timeout must wait for an event that was stored in time."""
        return timer.is_timeout and any(
            delivery.event.event_type != EXPIRED
            and delivery.event.saga_key == timer.event.saga_key
            and delivery.stored_at < timer.due_at
            for delivery in self.unfinished(SAGA)
        )

    def fire(self, timer: Timer) -> None:
        if self.is_held(timer):
            return
        if timer.is_timeout:
            # The timer stays until the saga handles it, so it can still be cancelled.
            timer.has_fired = True
            self.store(timer.event)
        else:
            self.outbox.append(timer.event.number)
            self.remove_timer(timer.event)
