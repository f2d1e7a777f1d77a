"""One run: random steps, and then a drain that must finish all work."""

import copy
import random
import time
import types
from collections.abc import Sequence
from unittest import mock

import attrs

from pragmatic_ddd.domain.events import default_job_key
from pragmatic_ddd.ports.deliveries import DeliveryResult, DeliveryStatus
from pragmatic_ddd.ports.timers import TimerChange, TimerKind
from pragmatic_ddd_sqlalchemy.deliveries import changes as delivery_changes
from tests.model.durable.database import Database, job_id_for, message_id_for
from tests.model.durable.reference import (
    EXPIRED,
    JOB,
    LEASE,
    PAID,
    PLACED,
    RETENTION,
    SAGA,
    SAGA_KEYS,
    SUBSCRIBERS,
    WITH_SESSION,
    Delivery,
    Event,
    Reference,
    Timer,
)
from tests.model.durable.system import HOUR, Process
from tests.model.durable.worker import HeldClaim, Worker

_AGGREGATES = [("order", "a"), ("order", "b"), ("invoice", "a")]
_TIMER_OWNERS = [("order", "a"), ("invoice", "a"), *((SAGA, key) for key in SAGA_KEYS)]
_TIMER_NAMES = ["first", "second"]
# Half hours, so that no event is stored at the instant at which a timer is due.
_TIMER_DELAYS = [0.5, 0.5, 1.5, 3.5]
_LARGE_LIMIT = 1000
_PURGE_BATCH_SIZE = 4
_MAX_DRAIN_ROUNDS = 20


class Simulation:
    """Chooses the steps. Each is logged in ``history``, unless it has nothing to act on."""

    def __init__(self, database: Database, processes: Sequence[Process], seed: int) -> None:
        self.history: list[str] = []
        self._log = self.history.append
        self._random = random.Random(seed)
        self._database = database
        self._reference = Reference()
        self._last_event = 0
        self._shared_ids: set[str] = set()
        self._jobs: list[Event] = []
        self._workers = [
            Worker(f"worker {number}", process, self._reference, self._log)
            for number, process in enumerate(processes, start=1)
        ]
        database.restore({})
        for process in processes:
            process.start()
        processes[0].start_sagas()
        self._app = processes[0].app
        self._operations = {name: self._app.subscribers.named(name) for name in SUBSCRIBERS}
        self.back_up(self._workers[0])

    def run(self, steps: int) -> None:
        weights = {
            self.store: 5,
            self.store_duplicates: 3,
            self.store_with_used_id: 2,
            self.enqueue: 4,
            self.enqueue_and_roll_back: 1,
            self.enqueue_behind_job: 2,
            self.enqueue_before_job: 1,
            self.enqueue_with_job: 1,
            self.resend_job: 1,
            self.claim: 10,
            self.start: 3,
            self.complete: 12,
            self.complete_without_marking: 2,
            self.lose_commit_response: 2,
            self.fail: 16,
            self.renew: 3,
            self.skip_unfinished: 2,
            self.release: 10,
            self.catch_up: 2,
            self.crash: 1,
            self.shut_down: 1,
            self.pause_or_resume: 2,
            self.repair: 6,
            self.inspect: 2,
            self.purge: 3,
            self.pass_time: 8,
            self.change_timers: 6,
            self.cancel_timer_as_operator: 1,
            self.fire_timers: 6,
            self.back_up: 3,
            self.fail_over: 1,
        }
        for step in self._random.choices(list(weights), list(weights.values()), k=steps):
            logged = len(self.history)
            step(self._random.choice(self._workers))
            if len(self.history) > logged:
                self._database.assert_matches(self._reference)
        self.drain(self._workers[0])

    # The broker

    def store(self, worker: Worker) -> None:
        count = self._random.randint(1, 3)
        self._receive(worker, [self._new_published_event() for _ in range(count)])

    def store_duplicates(self, worker: Worker) -> None:
        new = self._new_published_event()
        received = self._reference.received
        events = [*self._random.choices(received, k=len(received) // 2 + 1), new]
        self._receive(worker, [event for event in events if not self._may_change_its_id(event)])

    def _may_change_its_id(self, event: Event) -> bool:
        """After a purge, a copy can get the shared id, and its dependent then does not wait."""
        stored = self._reference.deliveries
        is_purged = ("ordered", event.number) not in stored
        has_dependent = ("dependent", event.number) in stored
        return event.message_id in self._shared_ids and is_purged and has_dependent

    def store_with_used_id(self, worker: Worker) -> None:
        """Store events that have the id of a stored one, but another type or aggregate."""
        received = self._reference.received
        excluded_ids = self._shared_ids | self._reference.purged_ids
        originals = [event for event in received if event.message_id not in excluded_ids]
        if not originals:
            return
        choose = self._random.choice
        message_id = choose(originals).message_id
        self._shared_ids.add(message_id)
        for _ in range(2):
            event = self._new_event(choose([PLACED, PAID]), choose(_AGGREGATES))
            event = attrs.evolve(event, message_id=message_id)
            if all(event.identity != other.identity for other in received):
                self._log(f"event {event.number} reuses the id {message_id}")
                received.append(event)
                self._receive(worker, [event] * self._random.randint(1, 2))

    def _receive(self, worker: Worker, events: Sequence[Event]) -> None:
        self._log(f"{worker.name} stores {', '.join(map(str, events))}")
        idle_subscribers = self._random.sample(list(SUBSCRIBERS), self._random.randint(0, 2))
        worker.store(events, idle_subscribers, limit=self._random.choice([1, _LARGE_LIMIT]))

    def _new_published_event(self) -> Event:
        choose = self._random.choice
        event = self._new_event(choose([PLACED, PAID]), choose(_AGGREGATES))
        self._reference.received.append(event)
        return event

    def _new_event(self, event_type: str, aggregate: tuple[str, str]) -> Event:
        self._last_event += 1
        return Event(
            number=self._last_event,
            message_id=message_id_for(self._last_event),
            event_type=event_type,
            aggregate=aggregate,
            saga_key=aggregate[1] if event_type == EXPIRED else self._random.choice(SAGA_KEYS),
        )

    # Jobs

    def enqueue(self, worker: Worker) -> None:
        self._commit(worker, [self._new_job() for _ in range(self._random.randint(1, 2))])
        if self._random.random() < 0.5:
            self.claim(worker)

    def enqueue_and_roll_back(self, worker: Worker) -> None:
        job = self._new_job()
        self._log(f"{worker.name} enqueues {job}, and rolls back")
        assert not worker.process.enqueue([job], commits=False)

    def enqueue_behind_job(self, worker: Worker) -> None:
        """Give a job the generated key of a recent one, which may be claimed or finished."""
        if self._jobs:
            earlier = self._random.choice(self._jobs[-3:])
            if self._random.random() < 0.5:
                self._random.choice(self._workers).claim(["jobs"], _LARGE_LIMIT)
            self._commit(worker, [self._new_job(earlier.aggregate)])

    def enqueue_before_job(self, worker: Worker) -> None:
        job = self._new_job()
        # Another process has enqueued it, or the owner of the key would pass the sender too.
        self._jobs.append(self._new_job(job.aggregate))
        self._receive(worker, self._jobs[-1:])
        self._random.choice([self.claim, self.fail, self.complete])(worker)
        self._commit(worker, [job])

    def enqueue_with_job(self, worker: Worker) -> None:
        job = self._new_job()
        self._commit(worker, self._random.sample([job, self._new_job(job.aggregate)], 2))

    def resend_job(self, worker: Worker) -> None:
        """An operator's resend takes a job's outbox row to a sender."""
        if self._jobs:
            self._receive(worker, [self._random.choice(self._jobs[-3:])])

    def _commit(self, worker: Worker, jobs: Sequence[Event]) -> None:
        self._log(f"{worker.name} enqueues {', '.join(map(str, jobs))}")
        self._jobs += jobs
        to_send = worker.process.enqueue(jobs, commits=True)
        keys = [job.aggregate for job in jobs]
        alone = [job for job in jobs if job.has_own_key and keys.count(job.aggregate) == 1]
        assert to_send == [job for job in jobs if job not in alone]
        for job in alone:
            self._reference.store(job)
        if to_send:
            self._receive(worker, to_send)

    def _new_job(self, key: tuple[str, str] | None = None) -> Event:
        self._last_event += 1
        job_id = job_id_for(self._last_event)
        return Event(
            number=self._last_event,
            message_id=job_id,
            event_type=JOB,
            aggregate=key or (JOB, default_job_key(job_id)),
            saga_key="",
        )

    # Workers

    def claim(self, worker: Worker) -> None:
        # With a limit in between, the result would depend on how the database orders equal times.
        limit = self._random.choice([1, _LARGE_LIMIT, _LARGE_LIMIT])
        worker.claim(self._random.sample(list(SUBSCRIBERS), 3), limit)

    def start(self, worker: Worker) -> None:
        if claim := self._open_claim(worker):
            worker.start(claim)

    def complete(self, worker: Worker) -> None:
        if claim := self._open_claim(worker):
            worker.complete(claim, self._batch_size(claim))

    def complete_without_marking(self, worker: Worker) -> None:
        """A handler without a session succeeds during an outage, so the release must record it."""
        claim = self._open_claim(worker)
        if claim and claim.queue.subscriber not in (SAGA, WITH_SESSION):
            claim.queue.unmarked = self._batch_size(claim)
            self._log(f"{worker.name} handles {claim.queue.unmarked} more in {claim}, unmarked")

    def lose_commit_response(self, worker: Worker) -> None:
        claim = self._open_claim(worker)
        if claim and worker.complete(claim):
            self._log("  but the response to its commit is lost")
            claim.queue.finished -= 1
            self._set_failure(worker, claim)
            worker.release([claim])

    def fail(self, worker: Worker) -> None:
        if claim := self._open_claim(worker):
            self._set_failure(worker, claim)
            if self._random.random() < 0.7:
                worker.release([claim])

    def renew(self, worker: Worker) -> None:
        if worker.claims:
            worker.renew()

    def release(self, worker: Worker) -> None:
        claims = [
            claim
            for claim in worker.claims
            if not claim.may_continue or self._random.random() < 0.3
        ]
        if claims:
            worker.release(claims)

    def catch_up(self, worker: Worker) -> None:
        """Handle all that can be claimed, so that queues become empty and rows get purged."""
        worker.release(worker.claims)
        worker.claim(list(SUBSCRIBERS), _LARGE_LIMIT)
        for claim in worker.claims:
            while claim.remaining:
                worker.complete(claim, self._batch_size(claim))
        worker.release(worker.claims)

    def crash(self, worker: Worker) -> None:
        self._log(f"{worker.name} crashes and restarts")
        worker.claims.clear()
        worker.process.start()

    def shut_down(self, worker: Worker) -> None:
        self.start(worker)
        self._log(f"{worker.name} shuts down during its handlers, and restarts")
        worker.process.store.abandon([claim.queue for claim in worker.claims])
        for claim in filter(worker.holds, worker.claims):
            self._reference.leases[claim.number].has_shut_down = True
        worker.claims.clear()
        worker.process.start()

    def _write_with_lost_claims(self) -> None:
        for worker in self._workers:
            for claim in worker.claims:
                if claim.may_continue and not worker.holds(claim):
                    worker.complete(claim, self._batch_size(claim))
                    worker.start(claim)

    def _open_claim(self, worker: Worker) -> HeldClaim | None:
        if not any(claim.may_continue and worker.holds(claim) for claim in worker.claims):
            self.claim(worker)
        claims = [claim for claim in worker.claims if claim.may_continue]
        return self._random.choice(claims) if claims else None

    def _batch_size(self, claim: HeldClaim) -> int:
        queue = claim.queue
        if queue.subscriber == SAGA or any(delivery.takeovers for delivery in queue.deliveries):
            return 1
        return self._random.randint(1, len(claim.remaining))

    def _set_failure(self, worker: Worker, claim: HeldClaim) -> None:
        status, counted, backoff = self._random.choice(
            [
                (DeliveryStatus.FAILED, True, 0),
                (DeliveryStatus.FAILED, True, 0),
                (DeliveryStatus.RETRYING, True, 0),
                (DeliveryStatus.RETRYING, True, 3),
                (DeliveryStatus.RETRYING, False, 1),
            ]
        )
        self._log(
            f"{worker.name} fails {claim.remaining[0]} in {claim}: {status}, {counted=}, {backoff=}"
        )
        claim.queue.result = DeliveryResult(
            status=status, error="simulated", counted=counted, retry_in=backoff * HOUR
        )

    # The operator

    def pause_or_resume(self, _worker: Worker) -> None:
        if self._reference.paused:
            self._resume()
            return
        name = self._random.choice(list(SUBSCRIBERS))
        self._log(f"the operator pauses {name}")
        self._operations[name].pause()
        self._reference.paused.add(name)

    def repair(self, worker: Worker) -> None:
        """Replay or skip a delivery between two polls, so that a missing wake-up shows."""
        delivery = self._delivery_to_repair()
        if delivery is None:
            return
        subscribers = sorted({delivery.subscriber, "dependent"})
        worker.claim(subscribers, _LARGE_LIMIT)
        if self._reference.claim_on(delivery) is not None:
            if not delivery.is_blocking:
                return  # whether a command without effect ends an expired lease is unspecified
            self.pass_time(worker)
        self._random.choice([self._replay, self._skip])(delivery)
        self._write_with_lost_claims()
        worker.claim(subscribers, _LARGE_LIMIT)

    def skip_unfinished(self, worker: Worker) -> None:
        """Skip a delivery that may be running, or in the middle of its queue."""
        if deliveries := self._reference.unfinished():
            self._skip(self._random.choice(deliveries))
            self._write_with_lost_claims()

    def inspect(self, worker: Worker) -> None:
        self._log("the operator reads the backlogs")
        backlogs = {backlog.name: backlog for backlog in worker.process.store.backlogs()}
        for name in SUBSCRIBERS:
            statuses = [delivery.status for delivery in self._reference.unfinished(name)]
            assert backlogs[name].pending == len(statuses) - statuses.count("FAILED")
            assert backlogs[name].retrying == statuses.count("RETRYING")
            assert backlogs[name].failed == statuses.count("FAILED")
            assert backlogs[name].paused == (name in self._reference.paused)
            if self._reference.claimable(name):
                assert worker.process.store.has_work([worker.request(name)])
        assert self._app.timers.backlog().overdue == len(self._reference.due_timers())

    def _resume(self) -> None:
        name = self._reference.paused.pop()
        self._log(f"the operator resumes {name}")
        self._operations[name].resume()

    def _replay(self, delivery: Delivery) -> None:
        self._log(f"the operator replays {delivery.event.number} for {delivery.subscriber}")
        ids = [self._database.stored_id(delivery)]
        assert self._operations[delivery.subscriber].replay(ids) == self._reference.replay(delivery)

    def _skip(self, delivery: Delivery) -> None:
        self._log(f"the operator skips {delivery.event.number} for {delivery.subscriber}")
        ids = [self._database.stored_id(delivery)]
        clock = types.SimpleNamespace(
            monotonic=time.monotonic, sleep=lambda _: self._respond_to_skip(delivery)
        )
        with mock.patch.object(delivery_changes, "time", clock):
            skipped = self._operations[delivery.subscriber].skip(ids, by="model", reason="random")
        assert skipped == self._reference.skip(delivery)

    def _respond_to_skip(self, delivery: Delivery) -> None:
        """While the operator waits, let the holder release its claim, or let the lease expire."""
        number = self._reference.claim_on(delivery)
        assert number is not None, "the operator waits for an event that is not claimed"
        is_running = self._reference.queued_with(delivery)[0] is delivery
        for worker in self._workers:
            for claim in worker.claims:
                if claim.number == number and claim.may_continue:
                    worker.renew()
                    assert claim.queue.is_revoked == is_running
                    worker.release([claim])
                    return
        self._advance(LEASE)

    def _delivery_to_repair(self) -> Delivery | None:
        """Choose a failed delivery, or sometimes one that the operator must be unable to replay."""
        deliveries = list(self._reference.deliveries.values())
        if self._random.random() < 0.8:
            deliveries = [delivery for delivery in deliveries if delivery.is_blocking]
        return self._random.choice(deliveries) if deliveries else None

    # Time and timers

    def pass_time(self, _worker: Worker) -> None:
        self._advance(self._random.choice([1, 1, LEASE]))

    def purge(self, worker: Worker) -> None:
        self._log(f"{worker.name} purges")
        expired = self._reference.purge()
        for remaining in range(expired, -1, -_PURGE_BATCH_SIZE):
            deleted = worker.process.store.purge(
                older_than=RETENTION * HOUR, batch_size=_PURGE_BATCH_SIZE
            )
            assert deleted == min(remaining, _PURGE_BATCH_SIZE)

    def change_timers(self, worker: Worker) -> None:
        self._log(f"{worker.name} changes timers in one transaction")
        owners = self._random.sample(_TIMER_OWNERS, 2)
        changed = self._random.choices(owners, k=self._random.randint(1, 4))
        worker.process.change_timers([self._timer_change(worker, owner) for owner in changed])

    def cancel_timer_as_operator(self, _worker: Worker) -> None:
        if timers := list(self._reference.timers.values()):
            event = self._random.choice(timers).event
            self._log(f"the operator cancels timer {event}")
            assert self._app.timers.cancel([event.message_id]) == 1
            self._reference.remove_timer(event)

    def fire_timers(self, worker: Worker) -> None:
        due = self._reference.due_timers()
        self._log(f"{worker.name} fires timers; due: {[timer.event.number for timer in due]}")
        worker.process.fire_timers()
        for timer in due:
            self._reference.fire(timer)

    def _advance(self, hours: int) -> None:
        self._log(f"time passes until hour {self._reference.now + hours}")
        self._database.pass_time(hours)
        self._reference.pass_time(hours)

    def _timer_change(self, worker: Worker, owner: tuple[str, str]) -> TimerChange:
        is_saga = owner[0] == SAGA
        kind = TimerKind.TIMEOUT if is_saga else TimerKind.EVENT
        name = self._random.choice(_TIMER_NAMES)
        if self._random.random() < 0.3:
            # Cancelling all timers of a saga would complete it.
            if not is_saga and self._random.random() < 0.5:
                name = None
            self._log(f"  cancels {name or 'all'} of {' '.join(owner)}")
            self._reference.cancel_timers(owner, name)
            return TimerChange(owner=owner, name=name, kind=kind)
        event = self._new_event(EXPIRED if is_saga else PLACED, owner)
        delay = self._random.choice(_TIMER_DELAYS)
        self._log(f"  sets {name} to {event}, due in {delay} hours")
        self._reference.timers[owner, name] = Timer(event, self._reference.now + delay)
        message = worker.process.encode(event)
        return TimerChange(owner=owner, name=name, kind=kind, message=message, due=delay * HOUR)

    # Failover

    def back_up(self, _worker: Worker) -> None:
        self._log("the replica catches up")
        self._replica = self._database.back_up()
        self._replica_reference = copy.deepcopy(self._reference)
        self._last_replicated_event = self._last_event

    def fail_over(self, worker: Worker) -> None:
        """Switch to the lagging replica while handlers run for events that it does not have."""
        self.store(worker)
        self.enqueue(worker)
        worker.claim(list(SUBSCRIBERS), _LARGE_LIMIT)
        self._log("the database fails over to the replica")
        lag = self._reference.now - self._replica_reference.now
        self._database.restore(self._replica)
        self._reference.restore(self._replica_reference)
        if lag:
            self._advance(lag)
        for survivor in self._workers:
            # The release of a job need not notice that its mark is lost. Its lease then expires.
            survivor.claims = [
                claim
                for claim in survivor.claims
                if not (claim.queue.is_finished_job and survivor.holds(claim))
            ]
            for claim in survivor.claims:
                # Whether a worker can still finish an event that the replica has is unspecified.
                if any(number <= self._last_replicated_event for number in claim.remaining):
                    claim.stop()
        self._commit(worker, [self._new_job()])
        self.store(worker)
        self._write_with_lost_claims()

    # The end

    def drain(self, worker: Worker) -> None:
        """Let one worker finish everything, including what the other one still holds."""
        self._log("the drain starts")
        reference = self._reference
        worker.release(worker.claims)
        if reference.paused:
            self._resume()
        for delivery in reference.unfinished():
            if delivery.status == "FAILED":
                self._replay(delivery)
        for _ in range(_MAX_DRAIN_ROUNDS):
            self._advance(RETENTION)
            self.fire_timers(worker)
            self.catch_up(worker)
            self._database.assert_matches(reference)
            if not reference.unfinished() and not reference.timers:
                break
        assert not reference.unfinished()
        assert not reference.timers
        assert not self._database.queues()
        assert not worker.process.store.has_work([worker.request(name) for name in SUBSCRIBERS])
