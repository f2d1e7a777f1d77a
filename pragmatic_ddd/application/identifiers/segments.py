"""Generates integer ids from reserved segments, prefetching the next segment in the background.

When half a segment is left, a thread reserves the next one. If the ids run out, the caller waits
up to ``patience`` for that thread, unless the caller's own transaction would block it.

Ids increase within a process and interleave in blocks across processes. They do not reflect commit
order. Ids that are reserved but unused when a process exits leave a permanent gap.
"""

import datetime as dt
import inspect
import threading
import time
from collections import deque
from collections.abc import Callable
from typing import NoReturn

import attrs
from attrs.validators import ge

from pragmatic_ddd._loggers import get_logger
from pragmatic_ddd.application.background.process import reset_in_child
from pragmatic_ddd.application.background.threads import StartThread, start_thread
from pragmatic_ddd.application.inputs.arguments import (
    check_count,
    check_non_blank,
    implements,
    of_type,
)
from pragmatic_ddd.errors import IdAllocationError
from pragmatic_ddd.ports.identifiers import IIdSegmentAllocator

_logger = get_logger(__name__)

_Sleep = Callable[[float], None]

_BACKOFF_SECONDS = 1.0
_POLL_SECONDS = 0.005
_WOULD_DEADLOCK = (
    "not enough reserved ids, and this thread's open transaction blocks reserving more: end the "
    "transaction and retry, call reserve() before the transaction, or increase segment_size"
)


@attrs.define(eq=False)
class _Fetch:
    """An in-flight segment reservation."""

    is_done: bool = False
    waiting: int = 0
    error: BaseException | None = None


@attrs.define(kw_only=True, eq=False)
class SegmentIdGenerator:
    """Generates the ids of one sequence. Thread-safe; share one instance per sequence and process.

    Segments are reserved on a separate thread and connection, never inside a unit of work. A forked
    child discards the inherited ids and reserves new segments.

    Attributes:
        allocator: Reserves the segments.
        sequence: The name of the sequence.
        segment_size: The number of ids to reserve at a time. It should last a few seconds and be
            at least twice what one unit of work needs. Unused ids are lost when the process exits.
        patience: How long ``next_id`` waits for a new segment when the reserved ids run out.
        start: The function that starts the background thread.
        monotonic: The monotonic clock, in seconds.

    Raises:
        TypeError: An argument has the wrong type.
        ValueError: The name is blank, ``segment_size`` is less than 1, or ``patience`` is negative.
    """

    allocator: IIdSegmentAllocator = attrs.field(validator=implements(IIdSegmentAllocator))
    sequence: str
    segment_size: int = 1000
    patience: dt.timedelta = attrs.field(
        default=dt.timedelta(seconds=5), validator=[of_type(dt.timedelta), ge(dt.timedelta())]
    )
    start: StartThread = start_thread
    monotonic: Callable[[], float] = time.monotonic
    _changed: threading.Condition = attrs.field(init=False, repr=False)
    _segments: deque[range] = attrs.field(init=False, repr=False)
    _left: int = attrs.field(init=False, repr=False)
    _fetch: _Fetch | None = attrs.field(init=False, repr=False)
    _backoff_until: float = attrs.field(init=False, repr=False)
    _yielding_sleep: Callable[[], _Sleep | None] = attrs.field(init=False, repr=False)
    _take_in_test: Callable[[str, int], range | None] = attrs.field(init=False, repr=False)

    def __attrs_post_init__(self) -> None:
        check_non_blank("sequence", self.sequence)
        check_count("segment_size", self.segment_size)
        # Optional: an allocator on an async engine has it, for callers on an event loop.
        self._yielding_sleep = getattr(self.allocator, "yielding_sleep", lambda: None)
        # Also optional. A test's ids bypass the segments, which outlive the test's database.
        take = getattr(self.allocator, "_take_in_test", None)
        self._take_in_test = take if inspect.ismethod(take) else lambda *_: None  # not a Mock's
        self._reset()
        reset_in_child(self._reset)

    def _reset(self) -> None:
        self._changed = threading.Condition()
        self._segments = deque()
        self._left = 0
        self._fetch = None
        self._backoff_until = float("-inf")

    def next_id(self) -> int:
        """Return the next id. Blocks only if the reserved ids have run out.

        Raises:
            IdAllocationError: No segment could be reserved within ``patience``, or this thread's
                open transaction blocks the reservation. The reservation may still complete, so
                retry after the transaction has ended.
            UnknownIdSequenceError: The sequence is unknown to the allocator.
            IdSequenceExhaustedError: The sequence has reached its maximum.
        """
        if test_ids := self._take_in_test(self.sequence, 1):
            return test_ids[0]
        with self._changed:
            self._wait_for_ids(1)
            number = self._take()
            self._prefetch_if_low()
            return number

    def next_ids(self, count: int) -> list[int]:
        """Return ``count`` increasing ids. Any shortfall is reserved as one larger segment.

        Raises:
            IdAllocationError: See ``next_id``. No id was used.
            TypeError: ``count`` is not an integer.
            ValueError: ``count`` is negative.
        """
        check_count("count", count, minimum=0)
        if (test_ids := self._take_in_test(self.sequence, count)) is not None:
            return list(test_ids)
        with self._changed:
            self._wait_for_ids(count)
            numbers = [self._take() for _ in range(count)]
            self._prefetch_if_low()
            return numbers

    def reserve(self, count: int = 1) -> None:
        """Ensure that ``count`` ids are reserved, at startup or before a large unit of work.

        Other threads may use some of these ids before the caller does.

        Raises:
            IdAllocationError: See ``next_id``. Ids that are already reserved remain available.
            TypeError: ``count`` is not an integer.
            ValueError: ``count`` is less than 1.
        """
        check_count("count", count)
        if self._take_in_test(self.sequence, 0) is not None:
            return
        with self._changed:
            self._wait_for_ids(count)

    def _take(self) -> int:
        ids = self._segments[0]
        self._left -= 1  # first, so that an interrupt can only make the count too low
        if len(ids) > 1:
            self._segments[0] = ids[1:]
        else:
            self._segments.popleft()
        return ids[0]

    def _wait_for_ids(self, count: int) -> None:
        """Wait until ``count`` ids are available. Call with the lock held; waiting releases it."""
        patience = self.patience.total_seconds()
        deadline = self.monotonic() + patience
        # Asked even if there are ids, so that a call that could block a loop fails every time.
        sleep = self._yielding_sleep()
        while self._left < count:
            fetch = self._fetch or self._begin_fetch(count - self._left)
            if not fetch.is_done and self.allocator.would_wait_for_caller():
                raise IdAllocationError(self.sequence, _WOULD_DEADLOCK)
            if not self._wait_for_fetch(fetch, deadline, sleep):
                raise IdAllocationError(
                    self.sequence,
                    f"not enough reserved ids, and no segment could be reserved in {patience:g} s",
                )
            if fetch.error is not None:
                _raise_copy(fetch.error)

    def _wait_for_fetch(self, fetch: _Fetch, deadline: float, sleep: _Sleep | None) -> bool:
        fetch.waiting += 1
        try:
            while sleep is not None and not fetch.is_done and self.monotonic() < deadline:
                self._changed.release()  # for the reservation and for this thread's other tasks
                try:
                    sleep(_POLL_SECONDS)
                finally:
                    self._changed.acquire()
            timeout = max(0.0, deadline - self.monotonic())
            return self._changed.wait_for(lambda: fetch.is_done, timeout)
        finally:
            fetch.waiting -= 1

    def _prefetch_if_low(self) -> None:
        is_low = self._left <= self.segment_size // 2
        if is_low and self._fetch is None and self.monotonic() >= self._backoff_until:
            self._begin_fetch(self.segment_size)

    def _begin_fetch(self, count: int) -> _Fetch:
        fetch = _Fetch()
        size = max(self.segment_size, count)
        try:
            self._fetch = fetch
            self.start(f"ids of {self.sequence}", lambda: self._run(fetch, size))
        except RuntimeError as error:  # thread limit reached
            failure = IdAllocationError(
                self.sequence, f"cannot start the reservation thread: {error}"
            )
            failure.__cause__ = error
            self._fail(fetch, failure)
        except BaseException:
            self._fetch = None  # otherwise callers would keep waiting for a fetch that never ran
            raise
        return fetch

    def _run(self, fetch: _Fetch, size: int) -> None:
        try:
            segment = self.allocator.allocate(self.sequence, size=size)
        except BaseException as error:  # noqa: BLE001  # the thread's outermost frame
            self._fail(fetch, error)
            return
        with self._changed:
            self._segments.append(range(segment.first, segment.last + 1))
            self._left += segment.size
            self._end(fetch)

    def _fail(self, fetch: _Fetch, error: BaseException) -> None:
        with self._changed:
            self._backoff_until = self.monotonic() + _BACKOFF_SECONDS
            fetch.error = error
            self._end(fetch)
            has_waiters = fetch.waiting > 0
        if not has_waiters:
            _logger.warning(
                "id sequence %s: failed to prefetch a segment, %d ids left; will retry",
                self.sequence,
                self._left,
                exc_info=error,
            )

    def _end(self, fetch: _Fetch) -> None:
        fetch.is_done = True
        self._fetch = None
        self._changed.notify_all()


def _raise_copy(error: BaseException) -> NoReturn:
    """Raise a copy of an error that threads share, because raising modifies its traceback."""
    if not isinstance(error, IdAllocationError):
        raise error  # a bug in the allocator; an unknown exception type cannot be copied safely
    copy = type(error).__new__(type(error), *error.args)  # a subclass may have another __init__
    vars(copy).update(vars(error))
    raise copy from error
