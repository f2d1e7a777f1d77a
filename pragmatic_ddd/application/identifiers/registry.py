"""A registry with one id generator per sequence, so that a process shares its reserved ids."""

import datetime as dt
from collections.abc import Mapping

import attrs

from pragmatic_ddd.application.identifiers.segments import SegmentIdGenerator
from pragmatic_ddd.application.inputs.arguments import check_type, implements
from pragmatic_ddd.errors import UnknownIdSequenceError
from pragmatic_ddd.ports.identifiers import IIdSegmentAllocator


@attrs.frozen
class IdGeneratorRegistry:
    """Holds one generator for each configured sequence.

    Attributes:
        allocator: Reserves the segments.
        segment_sizes: The number of ids to reserve at a time, by sequence name.
        patience: How long to wait for a new segment when the reserved ids run out.

    Raises:
        TypeError: An argument has the wrong type.
        ValueError: A name is blank, or a size is less than 1.
    """

    allocator: IIdSegmentAllocator = attrs.field(validator=implements(IIdSegmentAllocator))
    segment_sizes: Mapping[str, int]
    patience: dt.timedelta = attrs.field(default=dt.timedelta(seconds=5), kw_only=True)
    _generators: Mapping[str, SegmentIdGenerator] = attrs.field(init=False, repr=False)

    @_generators.default
    def _create_generators(self) -> Mapping[str, SegmentIdGenerator]:
        check_type("segment_sizes", self.segment_sizes, Mapping)
        return {
            sequence: SegmentIdGenerator(
                allocator=self.allocator,
                sequence=sequence,
                segment_size=size,
                patience=self.patience,
            )
            for sequence, size in self.segment_sizes.items()
        }

    def generator(self, sequence: str) -> SegmentIdGenerator:
        """Return the shared generator of a sequence.

        Raises:
            UnknownIdSequenceError: The sequence is not in ``segment_sizes``.
            TypeError: ``sequence`` is not a string.
        """
        check_type("sequence", sequence, str)
        found = self._generators.get(sequence)
        if found is None:
            known = ", ".join(map(repr, sorted(self._generators))) or "none"
            raise UnknownIdSequenceError(sequence, f"unknown sequence; known sequences: {known}")
        return found

    def reserve(self) -> None:
        """Reserve the first segment of each sequence. Call at startup, before any unit of work.

        Raises:
            UnknownIdSequenceError: A sequence is unknown to the allocator.
            IdAllocationError: The database failed. Segments reserved so far remain available.
        """
        for generator in self._generators.values():
            generator.reserve()
