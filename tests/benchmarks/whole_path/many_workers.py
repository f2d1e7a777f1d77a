"""What an event costs on PostgreSQL with one separate worker, and with many.

python -m tests.benchmarks.whole_path.many_workers
"""

import argparse
import statistics

import sqlalchemy as sa

from pragmatic_ddd_app import Application
from tests.benchmarks.whole_path.passes import Variant, run_pass
from tests.benchmarks.whole_path.phases import Load, Readings
from tests.benchmarks.whole_path.services import Base, Changed, Durable
from tests.support import servers

_WRITERS = 10
TIMED = Load(backlog=100, trickle=30, steady=300, after_pause=5, has_random_arrivals=True)
COUNTED = Load(backlog=100, steady=300, has_random_arrivals=True)
TIMINGS = ("steady.per_second", "steady.p50_ms", "trickle.p50_ms", "after_pause.p50_ms")
COUNTS = ("steady.per_second", "steady.statements")


class ManyWriters(Durable):
    """Commits through several applications in turn, because a single one combines notifications."""

    def start_web_process(self) -> None:
        self._writers = [
            Application.service(
                "shop",
                sa.create_engine(self.setup.url),
                metadata=Base.metadata,
                events=[Changed],
                **self.setup.arguments,
            )
            for _ in range(_WRITERS)
        ]
        for writer in self._writers:
            writer.start()

    def commit(self, number: int) -> None:
        self.app = self._writers[number % _WRITERS]
        super().commit(number)


def measure(workers: int, load: Load, *, counted: bool) -> Readings:
    variant = Variant(contenders={"service": ManyWriters}, separate_workers=workers)
    return run_pass(variant, servers.postgresql_url(), "service", load, counted=counted)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.benchmarks.whole_path.many_workers")
    parser.add_argument("--workers", type=int, nargs="+", default=[1, 16])
    parser.add_argument("--rounds", type=int, default=3, help="the timed passes")
    arguments = parser.parse_args()
    for workers in arguments.workers:
        counts = measure(workers, COUNTED, counted=True)
        for figure in COUNTS:
            print(f"{workers} worker(s), through the proxy: {figure} {counts[figure]:.1f}")
        rounds = [measure(workers, TIMED, counted=False) for _ in range(arguments.rounds)]
        for figure in TIMINGS if rounds else ():
            median = statistics.median(readings[figure] for readings in rounds)
            print(f"{workers} worker(s): {figure} {median:.1f}")


if __name__ == "__main__":
    main()
