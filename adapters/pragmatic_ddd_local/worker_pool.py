"""A bounded worker pool that tracks unfinished jobs, and a scheduler for delayed jobs."""

import datetime as dt
import heapq
import itertools
import logging
import threading
import time
from collections import deque
from collections.abc import Callable

import attrs

_logger = logging.getLogger(__name__)


@attrs.frozen(eq=False)
class Job:
    """A call to run on the pool.

    Attributes:
        description: Identifies the job in log messages.
        run: The function to call.
    """

    description: str
    run: Callable[[], None]


@attrs.define(eq=False)
class WorkerPool:
    """A pool of worker threads. If it is full or closed, the submitting thread runs the job.

    Attributes:
        name: The prefix of the thread names.
        workers: The number of threads.
        queue_size: The maximum number of waiting jobs.
    """

    name: str
    workers: int
    queue_size: int
    _queue: deque[Job] = attrs.field(factory=deque, init=False)
    _unfinished: set[Job] = attrs.field(factory=set, init=False)
    _is_closed: bool = attrs.field(default=False, init=False)
    _threads: list[threading.Thread] = attrs.field(factory=list, init=False)
    _lock: threading.Lock = attrs.field(factory=threading.Lock, init=False)
    _queued: threading.Condition = attrs.field(init=False)
    _advanced: threading.Condition = attrs.field(init=False)

    def __attrs_post_init__(self) -> None:
        self._queued = threading.Condition(self._lock)
        self._advanced = threading.Condition(self._lock)

    def start(self) -> None:
        """Start the workers as daemon threads."""
        for number in range(self.workers):
            name = f"{self.name}-{number}"
            thread = threading.Thread(target=self._work, name=name, daemon=True)
            thread.start()
            self._threads.append(thread)

    def expect(self, job: Job) -> None:
        """Track a job that will be submitted later, so that the pool does not appear idle."""
        with self._lock:
            self._unfinished.add(job)

    def submit(self, job: Job) -> None:
        """Queue a job, or run it in this thread if the pool is full or closed."""
        with self._lock:
            self._unfinished.add(job)
            has_capacity = not self._is_closed and len(self._queue) < self.queue_size
            if has_capacity:
                self._enqueue(job)
        if not has_capacity:
            self._do(job)

    def hand_over(self, job: Job) -> None:
        """Queue a job, waiting for capacity. The job never runs in this thread."""
        with self._lock:
            self._unfinished.add(job)
            while not self._is_closed and len(self._queue) >= self.queue_size:
                self._advanced.wait()
            if not self._is_closed:
                self._enqueue(job)

    def wait_until_idle(self, timeout: dt.timedelta) -> bool:
        """Wait until every job has finished. Return false on timeout."""
        with self._lock:
            return self._advanced.wait_for(
                lambda: not self._unfinished, max(0.0, timeout.total_seconds())
            )

    def close(self) -> list[Job]:
        """Stop starting queued jobs and return the unfinished ones."""
        with self._lock:
            self._is_closed = True
            self._queue.clear()
            self._queued.notify_all()
            self._advanced.notify_all()
            return list(self._unfinished)

    def join(self, timeout: dt.timedelta) -> None:
        """Wait for the workers to exit, with a timeout because a handler may hang."""
        deadline = time.monotonic() + timeout.total_seconds()
        for thread in self._threads:
            if thread is not threading.current_thread():
                thread.join(max(0.0, deadline - time.monotonic()))

    def _enqueue(self, job: Job) -> None:
        self._queue.append(job)
        self._queued.notify()

    def _work(self) -> None:
        while (job := self._next()) is not None:
            try:
                self._do(job)
            except BaseException:  # the thread's outermost frame
                _logger.exception("%s aborted and will not be retried", job.description)

    def _next(self) -> Job | None:
        with self._lock:
            while not self._queue and not self._is_closed:
                self._queued.wait()
            if self._is_closed:
                return None
            self._advanced.notify_all()
            return self._queue.popleft()

    def _do(self, job: Job) -> None:
        try:
            job.run()
        finally:
            with self._lock:
                self._unfinished.discard(job)
                self._advanced.notify_all()


@attrs.define(eq=False)
class DelayScheduler:
    """Submits jobs to a pool after a delay. It never runs them, so a slow job cannot block it.

    Attributes:
        name: The thread name.
        pool: The pool that runs the jobs.
        monotonic: A monotonic clock, in seconds.
    """

    name: str
    pool: WorkerPool
    monotonic: Callable[[], float] = time.monotonic
    _heap: list[tuple[float, int, Job]] = attrs.field(factory=list, init=False)
    _numbers: "itertools.count[int]" = attrs.field(factory=itertools.count, init=False)
    _changed: threading.Condition = attrs.field(factory=threading.Condition, init=False)
    _skips_delays: bool = attrs.field(default=False, init=False)
    _is_closed: bool = attrs.field(default=False, init=False)
    _thread: threading.Thread | None = attrs.field(default=None, init=False)

    def start(self) -> None:
        """Start the scheduler as a daemon thread."""
        thread = threading.Thread(target=self._run, name=self.name, daemon=True)
        thread.start()
        self._thread = thread

    def postpone(self, job: Job, delay: dt.timedelta) -> None:
        """Submit a job after a delay, or immediately during shutdown."""
        self.pool.expect(job)
        with self._changed:
            if not self._skips_delays:
                due = self.monotonic() + delay.total_seconds()
                heapq.heappush(self._heap, (due, next(self._numbers), job))
                self._changed.notify()
                return
        self.pool.submit(job)

    @property
    def skips_delays(self) -> bool:
        """Whether the shutdown has begun."""
        return self._skips_delays

    def skip_delays(self) -> None:
        """Submit all waiting and future jobs without delay."""
        with self._changed:
            self._skips_delays = True
            self._changed.notify()

    def close(self) -> None:
        """Stop the thread without submitting the remaining jobs."""
        with self._changed:
            self._skips_delays = self._is_closed = True
            self._changed.notify()

    def join(self, timeout: dt.timedelta) -> None:
        """Wait up to ``timeout`` for the thread to exit."""
        if self._thread is not None:
            self._thread.join(timeout.total_seconds())

    def _run(self) -> None:
        while (job := self._next()) is not None:
            self.pool.hand_over(job)

    def _next(self) -> Job | None:
        with self._changed:
            while not self._is_closed:
                wait = self._heap[0][0] - self.monotonic() if self._heap else None
                if wait is not None and (wait <= 0 or self._skips_delays):
                    return heapq.heappop(self._heap)[2]
                self._changed.wait(wait)
        return None
