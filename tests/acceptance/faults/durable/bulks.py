"""The scenario in which two workers are killed amid bulks, small commits and shared commits."""

import contextlib
from collections.abc import Callable, Iterator

import sqlalchemy as sa

from tests.acceptance.faults.children import Child
from tests.acceptance.faults.durable import bulk_worker
from tests.acceptance.faults.durable.bulk_worker import BulkWorker, SendMail, mails_of
from tests.acceptance.faults.durable.run import ORDERS, Run
from tests.acceptance.faults.durable.verdict import Call, judge_calls_without_session
from tests.acceptance.faults.neighbours.trace import Trace

_KILLS = 4
_BACKLOG = 150
_LIVE_CALLS = 12  # that a worker must finish before it is killed


def bulks(run: Run) -> None:
    """The announcer is killed thrice, twice before a shared commit; then its peer is killed."""
    names = ("database_url", "broker", "topic", "folder", "is_async", "roles")
    fields = {name: getattr(run.worker, name) for name in names}
    announce = BulkWorker(announces=True, **fields).run
    with contextlib.closing(_Mails(run)) as mails:
        mails.write()
        backdated = mails.count_backdated()  # now, because a claim replaces the due time
        announcer = run.start_program(announce)  # first, to register its subscriber
        peer = run.start_program(BulkWorker(**fields).run)
        for is_held in (True, False, True):
            mails.write_until_busy(announcer)
            with mails.holding_shared_commit() if is_held else contextlib.nullcontext():
                run.kill(announcer)
            announcer = run.start_program(announce)
        mails.write_until_busy(peer)
        run.kill(peer)
        with contextlib.suppress(TimeoutError):  # the verdict counts what is missing
            run.wait(lambda: not mails.missing(), "the mails")
        run.drain()
    notes = mails.trace.read("start", "failure", "end")
    counts = judge_calls_without_session(
        [(note.what, note.call) for note in notes],
        expected=mails.expected,
        allowed_repeats=_KILLS * bulk_worker.CONCURRENCY,
    )
    traced = ("bulk", "shared_commit", "failure", "unqueued_claim")
    paths = {name: len(mails.trace.read(name)) for name in traced}
    paths["backdated"] = backdated
    if run.worker.database_url.startswith("postgresql"):
        paths["copy"] = len(mails.trace.read("copy"))
    starts = len(mails.trace.read("start"))
    print(f"{len(mails.expected)} mails, {starts} calls: {counts | paths}")
    run.problems += [f"mails: {name} is {count}" for name, count in counts.items() if count]
    run.problems += [f"mails: there was no {name}" for name, count in paths.items() if not count]


class _Mails:
    """The announcer commits the mails of the run's orders, and this process those of another.

    This process has no eager publisher, so its small commits pass its bulks in the outbox.
    """

    def __init__(self, run: Run) -> None:
        self.trace = Trace(run.folder / bulk_worker.TRACE)
        self.expected: set[Call] = set()
        self._run = run
        self._step = 0
        self._app = run.worker.new_application(run.engine, events=[SendMail], roles=[])
        self._app.subscriber("mails", event_type=SendMail)(lambda _mail: None)

    def close(self) -> None:
        self._app.store.close()

    def write(self) -> None:
        """Add a bulk and a small commit for each order."""
        self._run.write(2)
        for _ in range(2):
            self._step += 1
            with self._app.session() as session, session.begin():
                bulk_worker.enqueue_mails(session, ORDERS, self._step)
            for order in range(ORDERS + 1):
                self.expected.update(mails_of(order, self._step))

    def count_backdated(self) -> int:
        outbox = self._app.store.table
        return len(self._run.rows(sa.select(outbox).where(outbox.c.due_at < outbox.c.created_at)))

    def missing(self) -> set[Call]:
        return self.expected - {note.call for note in self.trace.read("end")}

    def write_until_busy(self, worker: Child) -> None:
        def finished() -> int:
            return sum(note.pid == worker.pid for note in self.trace.read("end"))

        goal = finished() + _LIVE_CALLS
        self._write_until(lambda: finished() >= goal, "a worker to send mails")

    @contextlib.contextmanager
    def holding_shared_commit(self) -> Iterator[None]:
        """Hold a commit for a moment, in which workers that did not wait for it would go on."""
        hold = self._run.folder / "hold-before_shared_commit"
        held = self._run.folder / "held-before_shared_commit"
        hold.touch()
        for _ in range(2):  # the held thread keeps creating the file
            held.unlink(missing_ok=True)
            self._write_until(held.exists, "a shared commit")
        yield
        hold.unlink()

    def _write_until(self, condition: Callable[[], bool], what: str) -> None:
        def write_and_check() -> bool:
            if len(self.missing()) < _BACKLOG:
                self.write()
            return condition()

        self._run.wait(write_and_check, what)
