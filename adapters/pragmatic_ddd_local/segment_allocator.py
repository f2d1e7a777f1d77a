"""In-memory id sequences."""

import os
import threading
from collections.abc import Mapping

import attrs

from pragmatic_ddd.application.inputs.arguments import check_count, check_non_blank, of_type
from pragmatic_ddd.errors import (
    IdAllocationError,
    IdSequenceExhaustedError,
    UnknownIdSequenceError,
)
from pragmatic_ddd.ports.identifiers import MAX_ID, IdSegment


@attrs.define(eq=False)
class InMemorySegmentAllocator:
    """Allocates id segments to the threads of one process.

    Allocating in a forked child raises ``IdAllocationError``, because the child would repeat its
    parent's ids.

    Attributes:
        first_ids: The first id of each sequence, by sequence name.
    """

    first_ids: Mapping[str, int] = attrs.field(validator=of_type(Mapping))
    _next_ids: dict[str, int] = attrs.field(init=False, repr=False)
    _lock: threading.Lock = attrs.field(factory=threading.Lock, init=False, repr=False)
    _process: int = attrs.field(factory=os.getpid, init=False, repr=False)

    def __attrs_post_init__(self) -> None:
        for sequence, first in self.first_ids.items():
            check_non_blank("sequence", sequence)
            check_count(f"first_ids[{sequence!r}]", first)
        self._next_ids = dict(self.first_ids)

    def allocate(self, sequence: str, *, size: int) -> IdSegment:
        check_non_blank("sequence", sequence)
        check_count("size", size)
        if os.getpid() != self._process:
            raise IdAllocationError(
                sequence,
                "in-memory sequences cannot be used after a fork: use a database allocator",
            )
        with self._lock:
            first = self._next_ids.get(sequence)
            if first is None:
                raise UnknownIdSequenceError(sequence, f"known sequences: {list(self._next_ids)}")
            if size > MAX_ID - first + 1:
                raise IdSequenceExhaustedError(sequence, f"{first} + {size} > {MAX_ID}")
            self._next_ids[sequence] = first + size
        return IdSegment(sequence, first, first + size - 1)

    def would_wait_for_caller(self) -> bool:
        return False
