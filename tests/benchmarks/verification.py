"""Checks that a timed run delivered every event once, in order per aggregate."""

from collections import defaultdict
from collections.abc import Iterable

from tests.support.costs.databases import BenchError

Step = tuple[str, int]  # an aggregate's id, and the number of one of its events


def check_delivered(delivered: Iterable[Step], sent: Iterable[Step]) -> None:
    """Raise ``BenchError`` if an event is missing, duplicated or out of order."""
    actual, expected = _by_aggregate(delivered), _by_aggregate(sent)
    for aggregate in actual.keys() | expected.keys():
        if actual[aggregate] != expected[aggregate]:
            raise BenchError(
                f"expected events {expected[aggregate]} of {aggregate}, got {actual[aggregate]}"
            )


def _by_aggregate(steps: Iterable[Step]) -> dict[str, list[int]]:
    grouped = defaultdict(list)
    for aggregate, number in steps:
        grouped[aggregate].append(number)
    return grouped
