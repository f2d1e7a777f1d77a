"""Compares the subscriber's journal with the committed events."""

import itertools
from collections.abc import Sequence
from typing import NamedTuple

from tests.acceptance.faults.durable.verdict import Call
from tests.acceptance.tally import Arrival, tally

VIOLATIONS = ("lost", "applied_twice", "overtaken", "phantoms")


class Entry(NamedTuple):
    """An event that the handler has applied. Its times are readings of the monotonic clock.

    An order's steps must ascend within each ``stream``.
    """

    event_id: str
    order_id: int
    step: int
    raised_at: float
    handled_at: float
    stream: str = ""


def judge(journal: Sequence[Entry], *, confirmed: set[str], stored: set[str]) -> dict[str, float]:
    """Count each kind of violation, and measure the interruption.

    Args:
        journal: In the order of insertion.
        confirmed: The ids of the events whose commit returned to a writer.
        stored: The ids in the databases at the end. A commit with an unknown outcome may add some.
    """
    counts = tally(
        Arrival(
            event_id=entry.event_id,
            aggregate_id=f"{entry.stream} {entry.order_id}",
            version=entry.step,
            index=0,
            kind="",
        )
        for entry in journal
    )
    handled = {entry.event_id for entry in journal}
    committed = confirmed | stored
    times = sorted(entry.handled_at for entry in journal)
    pauses = [later - earlier for earlier, later in itertools.pairwise(times)]
    delays = [entry.handled_at - entry.raised_at for entry in journal]
    return {
        "events": len(committed),
        "lost": len(committed - handled),
        "applied_twice": counts.duplicates,
        "overtaken": counts.overtaken,
        "phantoms": len(handled - stored),
        "longest_pause_s": round(max(pauses, default=0), 1),
        "longest_delay_s": round(max(delays, default=0), 1),
    }


def with_bulks(
    figures: dict[str, float], *, ended: Sequence[Call], confirmed: set[Call], stored: set[Call]
) -> dict[str, float]:
    """Add the violations among the jobs of bulks. Their handler has no session, and may repeat."""
    bulks = judge(
        [Entry(str(call), call.order, call.step, raised_at=0, handled_at=0) for call in ended],
        confirmed=set(map(str, confirmed)),
        stored=set(map(str, stored)),
    )
    sums = {name: figures[name] + bulks[name] for name in ("lost", "overtaken", "phantoms")}
    return figures | sums | {"bulk_jobs": bulks["events"], "repeated": bulks["applied_twice"]}
