"""Checks the guarantees against the tables."""

from collections.abc import Iterator

from tests.model.overlap.database import Rows
from tests.model.overlap.operations import POSTPONED_EVENT, Ledger
from tests.model.overlap.system import DEPENDENT, MAIN, RENAMED, Setup, number_of

_ERASED_PAYLOADS = (None, '"(erased)"')


class Outcome:
    """The final rows of a schedule, and what its operations have promised."""

    def __init__(self, setup: Setup, ledger: Ledger, rows: Rows) -> None:
        self._setup = setup
        self._ledger = ledger
        self._rows = rows
        self._effects = [(row.subscriber, row.number) for row in rows["overlap_effect"]]
        self._outbox = {number_of(row.message_id): row.status for row in rows["outbox_message"]}
        self._statuses = {
            (
                MAIN if row.subscriber == RENAMED else row.subscriber,
                number_of(row.message_id),
            ): row.status
            for row in rows["durable_delivery"]
        }
        self._is_erased = ledger.effects_at_erasure is not None

    def violations(self) -> list[str]:
        return [
            *self._unfinished_work(),
            *self._lost_events(),
            *self._wrong_effects(),
            *self._wrong_order(),
            *self._wrong_skips(),
            *self._wrong_timers(),
            *self._effects_after_erasure(),
        ]

    def _unfinished_work(self) -> Iterator[str]:
        for (subscriber, number), status in self._statuses.items():
            if status not in ("DONE", "SKIPPED"):
                yield f"event {number} stays {status} for {subscriber}"
        for number, status in self._outbox.items():
            if status not in ("SENT", "SKIPPED"):
                yield f"event {number} stays {status} in the outbox"
        for queue in self._rows["durable_queue"]:
            yield f"a queue of {queue.subscriber} remains"

    def _lost_events(self) -> Iterator[str]:
        ledger = self._ledger
        optional = set(ledger.cancelled | ledger.replaced)
        if self._is_erased:  # an event that is erased in a timer or the outbox gets no delivery
            stored = self._outbox.keys() | {number for _, number in self._statuses}
            optional |= ledger.earlier - stored
            optional |= {number for number, status in self._outbox.items() if status == "SKIPPED"}
        for number in sorted(ledger.accepted - optional):
            for subscriber in self._setup.subscribers:
                if (subscriber, number) not in self._statuses:
                    yield f"event {number} is lost for {subscriber}"

    def _wrong_effects(self) -> Iterator[str]:
        if len(self._statuses) < len(self._rows["durable_delivery"]):
            yield "an event is stored under both names of the renamed subscriber"
        for effect in sorted({*self._statuses, *self._effects}):
            status = self._statuses.get(effect)
            count = self._effects.count(effect)
            expected = {1 if status == "DONE" else 0}
            if effect in self._ledger.late_successes:  # the new owner may have been first
                expected = {0, 1} if status == "DONE" else set()
            if effect in self._ledger.shared_successes:  # nobody else may have handled it
                expected = {0} if status == "DONE" else set()
            if count not in expected:
                subscriber, number = effect
                yield f"event {number} is {status} for {subscriber}, with {count} effect(s)"

    def _wrong_order(self) -> Iterator[str]:
        is_ordered = self._setup.is_versioned and self._setup.options.get("ordered", True)
        for subscriber in self._setup.subscribers:
            numbers = [number for name, number in self._effects if name == subscriber]
            if is_ordered and numbers != sorted(numbers):
                yield f"{subscriber} has handled the events in the order {numbers}"
            same_key = tuple(number for number in numbers if number in self._ledger.same_key)
            if len(same_key) == 2 and same_key != self._ledger.same_key:
                yield f"{subscriber} has handled the jobs of one key in the order {same_key}"
        for index, (subscriber, number) in enumerate(self._effects):
            is_early = (MAIN, number) in self._effects[index:]
            if subscriber == DEPENDENT and is_early:
                yield f"the dependent has handled event {number} first"

    def _wrong_skips(self) -> Iterator[str]:
        for number in self._ledger.skipped:
            if self._statuses.get((MAIN, number)) != "SKIPPED":
                yield f"the skip of event {number} was counted, but not applied"
        if self._is_erased:
            return
        allowed = set(self._ledger.skipped)
        if "latest_only" in self._setup.options:
            allowed |= self._ledger.accepted - {max(self._ledger.accepted)}
        for (subscriber, number), status in self._statuses.items():
            if status == "SKIPPED" and not (subscriber == MAIN and number in allowed):
                yield f"event {number} was skipped for {subscriber} without a cause"

    def _wrong_timers(self) -> Iterator[str]:
        for number in self._outbox.keys() & {POSTPONED_EVENT, *self._ledger.cancelled}:
            yield f"the timer of event {number} has fired, although it is cancelled or not due"
        waiting = {number_of(row.message_id) for row in self._rows["durable_timer"] if row.fire_at}
        for number in waiting - {POSTPONED_EVENT}:
            yield f"the timer of event {number} remains"
        if self._ledger.replaced and not self._is_erased and POSTPONED_EVENT not in waiting:
            yield "the postponed timer is lost"

    def _effects_after_erasure(self) -> Iterator[str]:
        if not self._is_erased:
            return
        for subscriber, number in set(self._effects) - self._ledger.effects_at_erasure:
            if number in self._ledger.earlier:
                yield f"{subscriber} has handled event {number} after its erasure"


def misplaced_deliveries(rows: Rows) -> Iterator[str]:
    """Yield the deliveries that no claim could run, or that two claims could hold at once."""
    queues = {queue.queue_key: queue for queue in rows["durable_queue"]}
    for row in rows["durable_delivery"]:
        name = f"event {number_of(row.message_id)} of {row.subscriber}"
        queue = queues.get(row.queue_key)
        is_queued = queue is not None and row.seq in range(queue.head, queue.tail)
        is_unfinished = row.status not in ("DONE", "SKIPPED")
        if is_queued + (row.claim_at is not None) != is_unfinished:
            yield f"{name} is {row.status}, with {is_queued=} and claim_at={row.claim_at}"
        if is_unfinished and row.payload is None:
            yield f"{name} has lost its payload"
        if row.claim_token and queue is not None and queue.claimed:
            yield f"{name} is claimed, and so is another job with its key"


def remaining_payloads(ledger: Ledger, rows: Rows) -> list[str]:
    """Return what an erasure has missed. Call it before handlers remove the payloads.

    Only the events of the starting state count, because others may be newer than the erasure.
    """
    if ledger.effects_at_erasure is None:
        return []
    return [
        f"the payload of event {number_of(row.message_id)} remains in {table}"
        for table in ("outbox_message", "durable_delivery")
        for row in rows[table]
        if number_of(row.message_id) in ledger.earlier and row.payload not in _ERASED_PAYLOADS
    ]
