"""In-memory inboxes and an inbox cache. Their state is lost when the process exits.

For example::

    inbox = InMemoryInbox(store.transactions)
    manager.register_subscriber("ship", OrderPaid, once(inbox, "ship", ship))

The handler receives the ``InMemoryTransactionOperations``. Repositories and stores created with
that object join the handler's transaction.
"""

import threading
from collections import OrderedDict
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager

import attrs

from pragmatic_ddd.application.inbox import Verdict, place_of, verdict_on
from pragmatic_ddd.application.inbox.watermark import SkippedRange, admits, skipped_by
from pragmatic_ddd.application.inputs.arguments import check_count, of_type
from pragmatic_ddd.errors import UnitOfWorkError
from pragmatic_ddd.ports import Arrival, EventGap, EventPlace, Handling
from pragmatic_ddd.ports.event_place import BEFORE_ALL
from pragmatic_ddd_local.transactions import InMemoryTransactionOperations

Handler = Callable[[InMemoryTransactionOperations], object]


@attrs.define(eq=False)
class _KeyedLock:
    """A separate lock for each key."""

    _taken: set[Hashable] = attrs.field(factory=set, init=False)
    _changed: threading.Condition = attrs.field(factory=threading.Condition, init=False, repr=False)

    @contextmanager
    def hold(self, key: Hashable) -> Iterator[None]:
        """Hold the lock for ``key`` for the duration of the block."""
        with self._changed:
            self._changed.wait_for(lambda: key not in self._taken)
            self._taken.add(key)
        try:
            yield
        finally:
            with self._changed:
                self._taken.discard(key)
                self._changed.notify_all()


@attrs.define(eq=False)
class InMemoryInbox:
    """An in-memory inbox that drops duplicate events by message id.

    Attributes:
        transactions: Runs each handler in a transaction.
    """

    transactions: InMemoryTransactionOperations = attrs.field(
        factory=InMemoryTransactionOperations, validator=of_type(InMemoryTransactionOperations)
    )
    _handled: set[tuple[str, str]] = attrs.field(factory=set, init=False, repr=False)
    _locks: _KeyedLock = attrs.field(factory=_KeyedLock, init=False, repr=False)

    def handle(
        self, arrival: Arrival, handler: Handler, *, past_gap: bool = False
    ) -> Handling | EventGap:
        key = arrival.subscriber, arrival.message_id
        with self._locks.hold(key):
            if key in self._handled:
                return Handling.REPEATED
            _execute(self.transactions, handler)
            self._handled.add(key)
            return Handling.HANDLED


@attrs.define(eq=False)
class InMemoryWatermarkInbox:
    """An in-memory inbox that drops duplicate and late events and detects gaps.

    A redriven dead letter that the watermark skipped is handled once.

    Attributes:
        transactions: Runs each handler in a transaction.
    """

    transactions: InMemoryTransactionOperations = attrs.field(
        factory=InMemoryTransactionOperations, validator=of_type(InMemoryTransactionOperations)
    )
    _skipped: dict[tuple[str, str, str], list[SkippedRange]] = attrs.field(
        factory=dict, init=False, repr=False
    )
    _last: dict[tuple[str, str, str], EventPlace] = attrs.field(
        factory=dict, init=False, repr=False
    )
    _locks: _KeyedLock = attrs.field(factory=_KeyedLock, init=False, repr=False)

    def handle(
        self, arrival: Arrival, handler: Handler, *, past_gap: bool = False
    ) -> Handling | EventGap:
        place = place_of(arrival)
        key = arrival.subscriber, arrival.aggregate_type, arrival.aggregate_id
        with self._locks.hold(key):
            last = self._last.get(key)
            verdict = verdict_on(arrival, last, past_gap=past_gap)
            if verdict is Verdict.REPEATED:
                return self._handle_late(arrival, handler, self._skipped[key])
            if verdict is Verdict.GAP:
                return EventGap(arrival=arrival, last=last)
            _execute(self.transactions, handler)
            self._last[key] = place
            self._skipped.setdefault(key, []).extend(skipped_by(arrival, last or BEFORE_ALL))
            return Handling.HANDLED

    def _handle_late(
        self, arrival: Arrival, handler: Handler, ranges: list[SkippedRange]
    ) -> Handling:
        skipped = next((span for span in ranges if place_of(arrival) in span), None)
        if not admits(skipped, arrival):
            return Handling.REPEATED
        _execute(self.transactions, handler)
        ranges.remove(skipped)
        ranges.extend(skipped.without(arrival))
        return Handling.HANDLED


@attrs.define(eq=False)
class InMemoryInboxCache:
    """A least-recently-used cache of handled events.

    Attributes:
        most: The maximum number of entries.

    Raises:
        TypeError: ``most`` is not an integer.
        ValueError: ``most`` is less than 1.
    """

    most: int = attrs.field(default=100_000)
    _known: OrderedDict[tuple[str, str], None] = attrs.field(
        factory=OrderedDict, init=False, repr=False
    )
    _lock: threading.Lock = attrs.field(factory=threading.Lock, init=False, repr=False)

    @most.validator
    def _check_most(self, _: object, value: object) -> None:
        check_count("most", value)

    def is_known(self, subscriber: str, message_id: str) -> bool:
        key = subscriber, message_id
        with self._lock:
            if key not in self._known:
                return False
            self._known.move_to_end(key)
            return True

    def note(self, subscriber: str, message_id: str) -> None:
        with self._lock:
            self._known[subscriber, message_id] = None
            self._known.move_to_end((subscriber, message_id))
            while len(self._known) > self.most:
                self._known.popitem(last=False)


def _execute(transactions: InMemoryTransactionOperations, handler: Handler) -> None:
    if transactions.is_active:
        raise UnitOfWorkError(
            "an inbox cannot join an open transaction, because it records an event only after "
            "the commit: call it outside the transaction"
        )
    transactions.execute(lambda: handler(transactions))
