"""Ids are unique across processes and threads, and only unused reservations leave gaps.

Each process prints the segments that it reserved and the ids that it generated.
"""

import json
from collections.abc import Iterator
from itertools import chain, pairwise
from pathlib import Path

import attrs
import pytest

from pragmatic_ddd_sqlalchemy import SqlAlchemySegmentAllocator
from tests.adapters.sqlalchemy.sequences import engine_of, sequences_on
from tests.support.script import needs_fork, run_program
from tests.support.sqlalchemy.databases import EVERY_DATABASE

pytestmark = pytest.mark.extended

_PROGRAMS = "tests.adapters.sqlalchemy.programs.segment_allocator_processes"


@attrs.frozen
class _Report:
    segments: list[tuple[int, int]]
    taken: list[int]

    def check(self) -> None:
        """Check that the generated ids are a prefix of the reserved ones, without duplicates."""
        reserved = list(chain.from_iterable(range(a, b + 1) for a, b in self.segments))
        assert sorted(self.taken) == reserved[: len(self.taken)]


def _reports(allocator: SqlAlchemySegmentAllocator, folder: Path, program: str) -> list[_Report]:
    engine = allocator.engine
    done = run_program(
        program,
        variables={
            "DATABASE": engine.url.render_as_string(hide_password=False),
            "TABLE": allocator.table.name,
            "REPORTS": str(folder),
        },
    )
    assert (done.returncode, done.stderr) == (0, "")
    assert set(json.loads(done.stdout)) == {0}
    return [
        _Report([(first, last) for first, last in raw["segments"]], raw["taken"])
        for raw in map(json.loads, (file.read_text() for file in folder.iterdir()))
    ]


@pytest.fixture(params=EVERY_DATABASE)
def allocator(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[SqlAlchemySegmentAllocator]:
    engine = engine_of(request.param, tmp_path_factory.mktemp("database"))
    with sequences_on(engine) as allocator:
        yield allocator


def _check(reports: list[_Report]) -> None:
    for report in reports:
        report.check()
    taken = list(chain.from_iterable(report.taken for report in reports))
    assert len(set(taken)) == len(taken)
    segments = sorted(chain.from_iterable(report.segments for report in reports))
    assert segments[0][0] == 1
    assert [b[0] - a[1] for a, b in pairwise(segments)] == [1] * (len(segments) - 1)


@needs_fork
@pytest.mark.slow
def test_four_processes_of_eight_threads_get_each_id_once_and_leave_none_out(
    allocator: SqlAlchemySegmentAllocator, tmp_path: Path
) -> None:
    reports = _reports(allocator, tmp_path, f"{_PROGRAMS}:take_in_four_processes")

    assert [len(report.taken) for report in reports] == [200] * 4
    _check(reports)


@needs_fork
def test_forked_children_do_not_repeat_the_ids_reserved_by_their_parent(
    allocator: SqlAlchemySegmentAllocator, tmp_path: Path
) -> None:
    reports = _reports(allocator, tmp_path, f"{_PROGRAMS}:fork_after_reserving")

    assert sorted(len(report.taken) for report in reports) == [35, 200, 200, 200]
    _check(reports)
