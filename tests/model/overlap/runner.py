"""Runs the schedules of scenarios that share a database and a setup."""

import contextlib
import copy
import functools
import sys
import threading
import traceback
from collections.abc import Hashable, Iterator, Sequence
from typing import Self

import attrs

from tests.model.overlap.checks import Outcome, misplaced_deliveries, remaining_payloads
from tests.model.overlap.database import Database, Rows
from tests.model.overlap.interleaving import AbortedError, Interleaving, watch_statements
from tests.model.overlap.operations import NEVER_BLOCKING, Context, Ledger, Operation
from tests.model.overlap.scenarios import SETUPS, Scenario
from tests.model.overlap.system import (
    MAIN,
    RENAMED,
    Process,
    message_id_of,
    sleeping_passes_the_turn,
)

_DEADLINE_SECONDS = 30.0
_MAX_DRAIN_ROUNDS = 12


@attrs.frozen(kw_only=True)
class Result:
    """The result of one schedule.

    Attributes:
        name: The scenario, and the number of steps after which its first operation was stopped.
        problems: The violated guarantees and the exceptions.
        log: The steps of both operations, in order.
        covers: The number of schedules that it stands for, including the equivalent ones.
    """

    name: str
    problems: Sequence[str]
    log: Sequence[str]
    covers: int = 1

    def __str__(self) -> str:
        return "\n    ".join([self.name, *self.problems, *self.log])


class StuckError(Exception):
    """A schedule has not ended in time. Its runner can only be closed."""

    def __init__(self, result: Result) -> None:
        super().__init__(result)
        self.result = result


@attrs.frozen(kw_only=True)
class _Start:
    """A starting state, which is built once and restored for each schedule."""

    rows: Rows
    ledger: Ledger
    queues: list
    messages: list


class Runner:
    """Owns a temporary database and the processes that work on it."""

    def __init__(
        self, database: str, setup: str, *, deadline_seconds: float = _DEADLINE_SECONDS
    ) -> None:
        self._setup = SETUPS[setup]
        self._deadline_seconds = deadline_seconds
        with contextlib.ExitStack() as stack:
            stack.enter_context(sleeping_passes_the_turn())
            self._database = stack.enter_context(contextlib.closing(Database(database)))
            engine = self._database.create_engine()
            watch_statements(engine)
            self._owner, self._first, self._second, self._successor = (
                stack.enter_context(contextlib.closing(Process(engine, self._setup, name)))
                for name in (MAIN, MAIN, MAIN, RENAMED)
            )
            self._database.create_tables(self._owner.metadata)
            self._stack = stack.pop_all()
        self._processes = (self._owner, self._first, self._second)
        self._ledger = Ledger()
        self._interleaving = Interleaving(self._database)
        self._starts: dict[Operation, _Start] = {}
        self._lengths: dict[tuple[Operation, Operation], int] = {}
        self._passed: set[Hashable] = set()
        self._current: _Start | None = None
        self._changed_tables: set[str] = set()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def run(self, scenario: Scenario, only_step: int | None = None) -> Iterator[Result]:
        """Run the schedules of a scenario, except those that are equivalent to an earlier one.

        Raises:
            StuckError: A schedule has not ended in time.
        """
        alone = attrs.evolve(scenario, second=_do_nothing)
        key = (scenario.state, scenario.first)
        if key not in self._lengths:
            for _ in range(2):  # the first run may fill caches, and so take other steps
                problems = self._run_with_deadline(str(scenario), alone, None)
            if problems:
                yield Result(name=str(scenario), problems=problems, log=self._interleaving.log)
                return
            self._lengths[key] = len(self._interleaving.actors[0].steps)
        step = only_step or 1
        end = only_step + 1 if only_step else self._lengths[key]
        while step < end:
            name = f"{scenario}/{step}"
            problems = self._run_with_deadline(name, scenario, step)
            covers = min(1 + self._count_equivalent(step), end - step)
            yield Result(name=name, problems=problems, log=self._interleaving.log, covers=covers)
            step += covers

    def _count_equivalent(self, step: int) -> int:
        """Return how many of the following schedules would repeat the latest one."""
        first, second = self._interleaving.actors
        if second.has_waited:  # it has not run in one piece
            return 0
        remaining = first.steps[step:]
        dependent = (not later.is_independent_of(second.steps) for later in remaining)
        return next((index for index, found in enumerate(dependent) if found), len(remaining))

    def _run_with_deadline(self, name: str, scenario: Scenario, step: int | None) -> list[str]:
        """Run everything that can wait in a thread, which is abandoned if it is stuck."""
        self._interleaving = interleaving = Interleaving(self._database)
        problems: list[str] = []

        def run() -> None:
            try:
                problems.extend(self._run_schedule(scenario, step))
            except AbortedError:
                pass
            except Exception:  # noqa: BLE001  # reported as the schedule's failure
                problems.append(traceback.format_exc())

        thread = threading.Thread(target=run, name="schedule", daemon=True)
        thread.start()
        thread.join(self._deadline_seconds)
        if not thread.is_alive():
            return problems
        threads = [thread, *interleaving.actors]
        report = [f"stuck for {self._deadline_seconds:g} s", *map(_describe_thread, threads)]
        result = Result(name=name, problems=report, log=list(interleaving.log))
        interleaving.abort()
        self._database.terminate_sessions()
        raise StuckError(result)

    def _run_schedule(self, scenario: Scenario, step: int | None) -> list[str]:
        self._restore(scenario.state)
        interleaving = self._interleaving
        for label, operation, process in (
            ("1", scenario.first, self._first),
            ("2", scenario.second, self._second),
        ):
            call = functools.partial(operation, self._context(process))
            interleaving.add(f"{label} {operation.__name__}", call)
        interleaving.run(step, on_all_sleeping=self._end_claims)
        if errors := [actor.error for actor in interleaving.actors if actor.error]:
            return ["".join(traceback.format_exception(error)) for error in errors]
        if scenario.first in NEVER_BLOCKING and interleaving.actors[1].was_blocked:
            return ["an open business transaction has blocked the other operation"]
        if self._setup.commits_jobs and (problems := self._check_claims()):
            return problems
        for process in (self._first, self._second):  # what they have claimed, and not handled
            process.handle()
        self._end_claims()
        return self._check()

    def _check_claims(self) -> list[str]:
        """Check the rows while the claims are held. A queue beside a claimed job is polled too."""
        tables = ["durable_queue", "durable_delivery"]
        rows = self._database.read(tables)
        queue_keys = {queue.queue_key for queue in rows["durable_queue"]}
        if any(row.claim_token and row.queue_key in queue_keys for row in rows["durable_delivery"]):
            self._first.claim()
            rows = self._database.read(tables)
        return list(misplaced_deliveries(rows))

    def _check(self) -> list[str]:
        """Finish the remaining work and check the result, unless this state has passed before."""
        rows = self._database.read(self._database.table_names)
        state = self._database.fingerprint(rows), attrs.astuple(self._ledger)
        violations = remaining_payloads(self._ledger, rows)
        if state not in self._passed:
            self._drain()
            rows = self._database.read(self._database.table_names)
            violations += Outcome(self._setup, self._ledger, rows).violations()
        if not violations:
            self._passed.add(state)
        self._changed_tables = {name for name in rows if rows[name] != self._current.rows[name]}
        return violations

    def _end_claims(self) -> None:
        """Do what the processes would do by themselves in time."""
        for process in self._processes:
            process.send(is_eager=True)
            process.release()

    def _drain(self) -> None:
        """Work until nothing is due. No time passes, so a missed wake-up leaves work behind."""
        process = self._successor if self._ledger.is_renamed else self._first
        process.fire_timers()
        for _ in range(_MAX_DRAIN_ROUNDS):
            has_loaded = self._setup.is_read_model and process.load()
            has_sent = process.claim_due_rows()
            process.send(is_eager=False)
            has_claimed = process.claim() or bool(process.queues)
            process.handle()
            process.release()
            if not (has_loaded or has_sent or has_claimed or self._replay_dead_letters(process)):
                return
        raise AssertionError("the processes would poll in a busy loop")

    def _replay_dead_letters(self, process: Process) -> bool:
        (deliveries,) = self._database.read(["durable_delivery"]).values()
        dead_letters = [row for row in deliveries if row.status == "FAILED"]
        newest_id = message_id_of(max(self._ledger.accepted))
        for row in dead_letters:
            if "latest_only" in self._setup.options:
                assert row.message_id == newest_id, "a later event has not superseded a dead letter"
            process.app.subscribers.named(row.subscriber).replay([row.message_id])
        return bool(dead_letters)

    def _restore(self, state: Operation) -> None:
        if state not in self._starts:
            self._starts[state] = self._build(state)
        start = self._starts[state]
        names = self._changed_tables if start is self._current else start.rows.keys()
        self._database.restore({name: start.rows[name] for name in names})
        self._current = start
        # Until the schedule has shown which tables it leaves alone.
        self._changed_tables = set(start.rows)
        self._forget_claims()
        self._ledger = copy.copy(start.ledger)
        self._owner.queues = [copy.copy(queue) for queue in start.queues]
        self._owner.messages = list(start.messages)
        if "durable_subscription" in names:
            for process in self._processes:  # a store chooses its statements by what it last read
                process.store.event_types()

    def _build(self, state: Operation) -> _Start:
        self._database.truncate()
        self._forget_claims()
        self._ledger = Ledger()
        with self._owner.app.engine.begin() as connection:
            connection.execute(self._owner.aggregates.insert().values(id=1))
        for process in self._processes:
            process.register()
        if self._setup.is_read_model:
            self._owner.load()
        state(self._context(self._owner))
        return _Start(
            rows=self._database.read(self._database.table_names),
            ledger=attrs.evolve(self._ledger, earlier=self._ledger.accepted),
            queues=self._owner.queues,
            messages=self._owner.messages,
        )

    def _forget_claims(self) -> None:
        for process in (*self._processes, self._successor):
            process.queues = []
            process.messages = []

    def _context(self, process: Process) -> Context:
        return Context(
            process=process,
            owner=self._owner,
            successor=self._successor,
            ledger=self._ledger,
            database=self._database,
        )


def _do_nothing(_: Context) -> None:
    pass


def _describe_thread(thread: threading.Thread) -> str:
    frame = sys._current_frames().get(thread.ident)
    if frame is None:
        return f"thread {thread.name!r} has ended"
    return f"thread {thread.name!r} is at:\n" + "".join(traceback.format_stack(frame))
