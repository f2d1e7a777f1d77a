"""Keeps handlers from exhausting the pool, and subscribers from starving each other.

Handlers share two thirds of the pool. A subscriber without a connection may take one of the rest
once the others have held theirs for a second, or for ten seconds if only one connection is free.
"""

import concurrent.futures
import contextlib
import functools
import threading
import time
from collections import Counter
from collections.abc import Iterator, Mapping

import attrs
import sqlalchemy as sa

from pragmatic_ddd.application.diagnosis import Problem, warning
from pragmatic_ddd.application.durable.calls import current_call
from pragmatic_ddd_app.handlers.concurrency import wait_on_loop
from pragmatic_ddd_app.handlers.overflow import OverflowCounter
from pragmatic_ddd_sqlalchemy.backends.selection import transactions_of
from pragmatic_ddd_sqlalchemy.connections.pools import capacity_of

_SLOW_SECONDS = 1.0
# The pool's last connection is given away later, because a handler may need a second one to finish.
_LAST_CONNECTION_FACTOR = 10


@attrs.define(eq=False)
class _Slot:
    subscriber: str
    granted: concurrent.futures.Future[None] | None = None  # only if it has to wait
    granted_at: float = 0.0


class ConnectionSlots:
    """Makes handlers wait for a connection here, where no timeout applies. Thread-safe.

    A third of the pool is left to the rest of the application. If the pool has a connection for
    each subscriber, one that holds none may use that third while slow handlers hold the others.
    """

    def __init__(self, engine: sa.Engine, concurrency: Mapping[str, int]) -> None:
        self._has_one_writer = not transactions_of(engine.dialect).has_concurrent_writers
        self._is_async = engine.dialect.is_async
        self._subscribers = len(concurrency)
        self._highest_concurrency = max(concurrency.values(), default=0)
        self._wanted = sum(concurrency.values())
        self._recommended = -(-self._wanted * 3 // 2)
        self._capacity = capacity_of(engine) or self._recommended
        self._limit = 1 if self._has_one_writer else max(1, self._capacity * 2 // 3)
        self._share = max(self._limit - self._subscribers + 1, self._limit // 2, 1)
        self._has_reserves = not self._has_one_writer and self._subscribers <= self._capacity
        self._overflow = OverflowCounter(engine, self._wanted)
        self._held: set[_Slot] = set()
        self._waiting: list[_Slot] = []
        self._lock = threading.Lock()

    def problem(self) -> Problem | None:
        """Return a warning if the pool limits the concurrency."""
        if self._has_one_writer:
            if self._wanted == self._subscribers:
                return None
            return warning(
                "SQLite has one writer, so concurrent handlers use their sessions one at a time",
                "make slow calls before the first query, or use a database server",
            )
        if self._wanted <= self._limit:
            return None
        problem = (
            f"subscribers may run {self._wanted} handlers with a session, but with a pool "
            f"of {self._capacity} connection(s), only {self._limit} can hold one at a time"
        )
        share = self._share
        if self._has_reserves:
            share = min(share, max(1, self._capacity - self._subscribers))
        if share < min(self._highest_concurrency, self._limit):
            problem += f", at most {share} per subscriber"
        if not self._has_reserves:
            problem += ", and slow subscribers can stop the others"
        elif self._subscribers == self._capacity:
            problem += ", and slow subscribers can take the whole pool"
        fix = f"raise pool_size + max_overflow to {self._recommended}"
        if self._highest_concurrency > 1:
            fix += ", or lower the concurrency"
        return warning(problem, fix)

    @contextlib.contextmanager
    def slot(self, subscriber: str) -> Iterator[None]:
        """Wait until a subscriber may use a connection."""
        slot = _Slot(subscriber)
        release = functools.partial(self._release, slot)
        call = current_call.get()
        try:
            self._acquire(slot)
            if not self._has_one_writer:  # opening a SQLite file is cheap
                self._overflow.before_checkout()
            with call.on_abandon(release) if call else contextlib.nullcontext():
                yield
        finally:
            release()

    def _acquire(self, slot: _Slot) -> None:
        with self._lock:
            self._waiting.append(slot)
            self._grant()
            if slot in self._held:
                return
            slot.granted = concurrent.futures.Future()
        while not slot.granted.done():
            if self._is_async:
                wait_on_loop(slot.granted, _SLOW_SECONDS)
            else:
                concurrent.futures.wait([slot.granted], _SLOW_SECONDS)
            with self._lock:
                if self._waiting[:1] == [slot]:  # one waiter checks whether holders are now slow
                    self._grant()

    def _release(self, slot: _Slot) -> None:
        with self._lock:
            self._held.discard(slot)
            if slot in self._waiting:
                self._waiting.remove(slot)
            if self._waiting:
                self._grant()

    def _grant(self) -> None:
        """Serve the waiting handlers in the order of their arrival."""
        now = time.monotonic()
        counts = Counter(slot.subscriber for slot in self._held)
        slow = self._count_slow(now)
        for slot in self._waiting.copy():
            if self._may_take(slot.subscriber, counts, slow):
                self._waiting.remove(slot)
                self._held.add(slot)
                counts[slot.subscriber] += 1
                slot.granted_at = now
                slow = self._count_slow(now)
                if slot.granted is not None:
                    slot.granted.set_result(None)

    def _count_slow(self, now: float) -> int:
        is_last = len(self._held) == self._capacity - 1
        seconds = _SLOW_SECONDS * (_LAST_CONNECTION_FACTOR if is_last else 1)
        return sum(now - slot.granted_at >= seconds for slot in self._held)

    def _may_take(self, subscriber: str, counts: Counter[str], slow: int) -> bool:
        held = len(self._held)
        if self._has_reserves:
            if not counts[subscriber]:
                return held - slow < self._limit
            reserved = self._subscribers - len(counts)
            if held + reserved >= self._capacity - 1:
                return False
        return held < self._limit and counts[subscriber] < self._share
