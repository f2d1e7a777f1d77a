"""What an ``Application`` costs sessions that use no aggregate and raise no event.

    python -m tests.benchmarks.session_overhead

The library's listeners cannot be removed, so each variant has its own process. The processes take
turns, and report CPU time. The application is not started, so its polls are not counted.
"""

import contextlib
import functools
import gc
import multiprocessing
import platform
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

import sqlalchemy as sa
from sqlalchemy import orm

from tests.benchmarks.measurement import Measured, in_turn

ROWS = 2_000
ROUNDS = 10
SECONDS_PER_ROUND = 0.15
WITHOUT = "without"
WITH = "with"
FROZEN = "frozen"  # with an application, and gc.freeze() after its creation

Workload = Callable[[sa.Engine], None]

_applications: list[object] = []  # keeps the application alive, as a service does


class Base(orm.DeclarativeBase):
    pass


class Note(Base):
    __tablename__ = "notes"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    text: orm.Mapped[str]


def read_one_row(engine: sa.Engine) -> None:
    with orm.Session(engine) as session, session.begin():
        session.get_one(Note, 1)


def load_all_rows(engine: sa.Engine) -> None:
    with orm.Session(engine) as session, session.begin():
        assert len(session.scalars(sa.select(Note)).all()) == ROWS


WORKLOADS: dict[str, Workload] = {
    "A transaction that reads one row": read_one_row,
    f"Loading {ROWS:,} rows": load_all_rows,
}


@functools.cache
def _engine(folder: Path, variant: str) -> sa.Engine:
    engine = sa.create_engine(f"sqlite:///{folder / variant}.db")
    if variant != WITHOUT:
        # Not at the top: the import itself adds listeners.
        from pragmatic_ddd_app import Application, DomainEvent

        class NoteAdded(DomainEvent, name="bench.note.added"):
            pass

        _applications.append(
            Application.service("bench", engine, metadata=Base.metadata, events=[NoteAdded])
        )
    if variant == FROZEN:
        gc.freeze()
    Base.metadata.create_all(engine)
    with orm.Session(engine) as session, session.begin():
        session.execute(sa.insert(Note), [{"text": f"note {number}"} for number in range(ROWS)])
        assert hasattr(session, "outbox_work") == (variant != WITHOUT)
    return engine


def _cpu_seconds_per_call(workload: Workload, folder: Path, variant: str) -> float:
    engine = _engine(folder, variant)
    workload(engine)  # fills the statement cache
    calls = 0
    started = time.process_time()
    while (elapsed := time.process_time() - started) < SECONDS_PER_ROUND:
        workload(engine)
        calls += 1
    return elapsed / calls


def measure(folder: Path) -> dict[str, Measured]:
    """Return the CPU seconds of one call of each workload, for each variant and round."""
    context = multiprocessing.get_context("spawn")
    with contextlib.ExitStack() as stack:
        processes = {
            variant: stack.enter_context(ProcessPoolExecutor(1, mp_context=context))
            for variant in (WITHOUT, WITH, FROZEN)
        }

        def run(workload: Workload, variant: str) -> float:
            future = processes[variant].submit(_cpu_seconds_per_call, workload, folder, variant)
            return future.result()

        return {
            name: in_turn(
                {variant: functools.partial(run, workload, variant) for variant in processes},
                rounds=ROUNDS,
            )
            for name, workload in WORKLOADS.items()
        }


def main() -> None:
    with tempfile.TemporaryDirectory() as folder:
        results = measure(Path(folder))
    versions = f"Python {platform.python_version()}, SQLAlchemy {sa.__version__}"
    print(f"CPU time on SQLite, median of {ROUNDS} paired rounds ({versions})\n")
    print(
        "| Workload | Without an `Application` | With one | Ratio (range) "
        "| With one and `gc.freeze()` | Ratio (range) |"
    )
    print("|---|---|---|---|---|---|")
    for name, measured in results.items():
        cells = [name, f"{measured.median(WITHOUT) * 1000:.2f} ms"]
        for variant in (WITH, FROZEN):
            ratio = measured.ratio(variant, to=WITHOUT)
            cells.append(f"{measured.median(variant) * 1000:.2f} ms")
            cells.append(f"{ratio.median:.2f} ({ratio.least:.2f} to {ratio.most:.2f})")
        print(f"| {' | '.join(cells)} |")


if __name__ == "__main__":
    main()
