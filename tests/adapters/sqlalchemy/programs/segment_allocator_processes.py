"""The programs of ``test_segment_allocator_processes.py``."""

import json
import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import attrs
import sqlalchemy as sa

from pragmatic_ddd.application.identifiers import SegmentIdGenerator
from pragmatic_ddd_sqlalchemy import SqlAlchemySegmentAllocator, id_segment_table, make_sqlite_safe
from tests.support.forked import exit_codes, in_child


@attrs.define(eq=False)
class Noting:
    allocator: SqlAlchemySegmentAllocator
    segments: list = attrs.field(factory=list)

    def allocate(self, sequence, *, size):
        segment = self.allocator.allocate(sequence, size=size)
        self.segments.append((os.getpid(), segment.first, segment.last))
        return segment

    def would_wait_for_caller(self):
        return self.allocator.would_wait_for_caller()


engine = make_sqlite_safe(sa.create_engine(os.environ["DATABASE"]))
table = id_segment_table(sa.MetaData(), os.environ["TABLE"])
noting = Noting(SqlAlchemySegmentAllocator(engine, table))
ids = SegmentIdGenerator(allocator=noting, sequence="test", segment_size=7)


def take(count):
    return [ids.next_id() for _ in range(count)]


def take_in_threads():
    with ThreadPoolExecutor(8) as pool:
        taken = [number for some in pool.map(take, [25] * 8) for number in some]
    tell(taken)


def tell(taken):
    while ids._fetch is not None:  # what is still on its way is noted, too
        ids.reserve(ids._left + 1)
    segments = [(a, b) for process, a, b in noting.segments if process == os.getpid()]
    report = json.dumps({"segments": segments, "taken": taken})
    Path(os.environ["REPORTS"], str(os.getpid())).write_text(report)


def take_in_four_processes():
    print(json.dumps(exit_codes([in_child(take_in_threads) for _ in range(4)])))


def fork_after_reserving():
    before = take(5)
    children = [in_child(take_in_threads) for _ in range(3)]
    tell(before + take(30))
    print(json.dumps(exit_codes(children)))
