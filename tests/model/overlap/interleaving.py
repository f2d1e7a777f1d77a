"""Runs two operations in threads that take turns, so that a schedule is repeatable.

A thread keeps its turn until it finishes, reaches the step at which it is to stop, sleeps, or waits
for a lock. Sleeping takes no time: it passes the turn, and advances the clock of that thread.
"""

import enum
import itertools
import queue
import threading
import time
from collections.abc import Callable

import attrs
import sqlalchemy as sa

from tests.model.overlap.database import Database, is_in_transaction, session_id
from tests.model.overlap.steps import Step, StepReader

_FIRST_LOCK_CHECK_SECONDS = 0.005
_MAX_LOCK_CHECK_SECONDS = 0.1
# Long enough for an operator to stop waiting for a claim's holder after one retry.
_MIN_SLEEP_SECONDS = 2.0


class _Status(enum.Enum):
    STOPPED = enum.auto()
    SLEEPING = enum.auto()
    BLOCKED = enum.auto()
    FINISHED = enum.auto()


class AbortedError(BaseException):
    """Ends the threads of a stuck schedule. The code under test must not catch it."""


class Actor(threading.Thread):
    """Runs one operation.

    Attributes:
        steps: The steps that it has started.
        error: The exception that the operation has raised.
        has_waited: Whether it has slept or waited for a lock.
        was_blocked: Whether it has waited for a lock.
    """

    def __init__(self, name: str, operation: Callable[[], object], turns: "Interleaving") -> None:
        super().__init__(name=name, daemon=True)
        self.steps: list[Step] = []
        self.error: Exception | None = None
        self.has_waited = False
        self.was_blocked = False
        self.status = _Status.STOPPED
        self.clock = 0.0
        self._operation = operation
        self._turns = turns
        self._reader = StepReader(turns.database.table_names)
        self._session: int | None = None
        self._stop_before: int | None = None
        self._resumed = threading.Semaphore(0)
        self._reports: queue.SimpleQueue[_Status] = queue.SimpleQueue()
        self.start()

    def run(self) -> None:
        try:
            self._wait_for_turn()
            self._operation()
        except AbortedError:
            pass
        except Exception as error:  # noqa: BLE001  # reported as the schedule's failure
            self.error = error
        self._reports.put(_Status.FINISHED)

    def take_turn(self, *, stop_before: int | None = None) -> None:
        """Let the operation continue, and return when its turn has ended."""
        if self.status is _Status.FINISHED:
            return
        self._stop_before = stop_before
        if self.status is not _Status.BLOCKED:
            self._resumed.release()
        self.status = self._next_status()
        if self.status in (_Status.SLEEPING, _Status.BLOCKED):
            self.has_waited = True
            self.was_blocked |= self.status is _Status.BLOCKED
            self._turns.log.append(f"{self.name}: ({self.status.name.lower()})")

    def before_statement(self, connection: sa.Connection, sql: str) -> None:
        self._turns.check_not_aborted()
        step = self._reader.read(sql, is_in_transaction=is_in_transaction(connection))
        if step is None:
            return
        if len(self.steps) == self._stop_before:
            self._end_turn(_Status.STOPPED)
        self._session = session_id(connection)
        self.steps.append(step)
        self._turns.log.append(f"{self.name}: {step}")

    def sleep(self, seconds: float) -> None:
        self.clock += max(seconds, _MIN_SLEEP_SECONDS)
        self._end_turn(_Status.SLEEPING)

    def wake_up(self) -> None:
        self._resumed.release()

    def _end_turn(self, status: _Status) -> None:
        self._reports.put(status)
        self._wait_for_turn()

    def _wait_for_turn(self) -> None:
        self._resumed.acquire()
        self._turns.check_not_aborted()

    def _next_status(self) -> _Status:
        timeout = _FIRST_LOCK_CHECK_SECONDS
        while True:
            step_count = len(self.steps)
            try:
                return self._reports.get(timeout=timeout)
            except queue.Empty:
                self._turns.check_not_aborted()
            if len(self.steps) == step_count and self._turns.database.is_blocked(self._session):
                return _Status.BLOCKED
            timeout = min(2 * timeout, _MAX_LOCK_CHECK_SECONDS)


@attrs.define(eq=False)
class Interleaving:
    """One run of two operations. It ends only when they do, or after ``abort``.

    Attributes:
        database: Reports which sessions wait for a lock.
        actors: The threads of the operations.
        log: The steps of both, in order.
    """

    database: Database
    actors: list[Actor] = attrs.Factory(list)
    log: list[str] = attrs.Factory(list)
    _is_aborted: bool = False

    def add(self, name: str, operation: Callable[[], object]) -> None:
        self.actors.append(Actor(name, operation, self))

    def run(self, stop_before: int | None, on_all_sleeping: Callable[[], None]) -> None:
        """Run the first operation up to a step, then the second, and then both until they end."""
        first, second = self.actors
        first.take_turn(stop_before=stop_before)
        for current, other in itertools.cycle([(second, first), (first, second)]):
            statuses = {current.status, other.status} - {_Status.FINISHED}
            if not statuses:
                return
            self.check_not_aborted()
            if statuses == {_Status.SLEEPING}:
                on_all_sleeping()
            # Step by step, because any commit may let the other thread continue.
            is_awaited = other.status is _Status.BLOCKED
            current.take_turn(stop_before=len(current.steps) + 1 if is_awaited else None)

    def abort(self) -> None:
        """Make every thread raise ``AbortedError``, unless it is inside a statement."""
        self._is_aborted = True
        for actor in self.actors:
            actor.wake_up()

    def check_not_aborted(self) -> None:
        if self._is_aborted:
            raise AbortedError


class ActorTime:
    """Replaces the ``time`` module, and a stop event, in code that sleeps between attempts."""

    def monotonic(self) -> float:
        actor = _current_actor()
        return time.monotonic() if actor is None else actor.clock

    def sleep(self, seconds: float) -> None:
        actor = _current_actor()
        if actor is None:
            time.sleep(seconds)
        elif seconds:
            actor.sleep(seconds)

    def wait(self, seconds: float) -> bool:
        self.sleep(seconds)
        return False


def watch_statements(engine: sa.Engine) -> None:
    """Report the statements of an engine, and of the stores' copies of it, to their actors."""

    def report(connection: sa.Connection, sql: str) -> None:
        if (actor := _current_actor()) is not None and not connection.invalidated:
            actor.before_statement(connection, sql)

    def before_execute(connection: sa.Connection, _cursor: object, sql: str, *_: object) -> None:
        report(connection, sql)

    sa.event.listen(engine, "before_cursor_execute", before_execute)
    sa.event.listen(engine, "commit", lambda connection: report(connection, "COMMIT"))
    sa.event.listen(engine, "rollback", lambda connection: report(connection, "ROLLBACK"))


def _current_actor() -> Actor | None:
    thread = threading.current_thread()
    return thread if isinstance(thread, Actor) else None
