"""Pass criteria for the fault report."""

from collections.abc import Iterator, Mapping
from typing import Any

_ZERO = frozenset(
    {
        *("lost", "phantoms", "overtaken", "duplicates_outside_window", "problems", "errors"),
        *("failed_by_outage", "waited_for_grace", "writes_accepted"),
        *("applied_twice", "blocked_others", "too_early", "missing", "healthy_dead_letters"),
        *("unmarked_repeats", "failed_probes"),
    }
)


def broken_rules(report: Mapping[str, Any]) -> list[str]:
    """Describe each figure anywhere in the report that violates a guarantee."""
    return [*_nonzero("", report), *_others(report)]


def late_recoveries(report: Mapping[str, Any]) -> list[str]:
    """Describe each database whose recovery took longer than allowed.

    This violates only the time limit of G3, and can also be caused by a busy machine.
    """
    return [
        f"{part}.{database}.{name} is {figures[name]}, above {figures['recovery_allowed_s']}"
        for part, name in (("kill", "recovery_max_s"), ("restart", "recovery_s"))
        for database, figures in report.get(part, {}).items()
        if name in figures and figures[name] > figures["recovery_allowed_s"]
    ]


def _nonzero(path: str, figures: Mapping[str, Any]) -> Iterator[str]:
    for key, value in figures.items():
        here = f"{path}.{key}".removeprefix(".")
        if isinstance(value, Mapping):
            yield from _nonzero(here, value)
        elif key in _ZERO and value:
            yield f"{here} is {value}, not 0"


def _others(report: Mapping[str, Any]) -> Iterator[str]:
    for database, figures in report.get("contention", {}).items():
        if figures["duplicates"]:
            yield f"contention.{database}.duplicates is {figures['duplicates']}, not 0"
        if figures["two_relays_hot_1_vs_one"] < 0.5:
            yield (
                f"contention.{database}.two_relays_hot_1_vs_one is "
                f"{figures['two_relays_hot_1_vs_one']}, below 0.5"
            )
    outage = report.get("outage", {"rows": 0, "sent_after": 0})
    if outage["sent_after"] != outage["rows"]:
        yield f"outage.sent_after is {outage['sent_after']}, not {outage['rows']}"
    if "stale_owner" in report and not report["stale_owner"]["writes_refused"]:
        yield "stale_owner.writes_refused is 0: fencing was not exercised"
    if "interrupted_commit" in report and (runs := report["interrupted_commit"]["runs"]) < 300:
        yield f"interrupted_commit.runs is {runs}, below 300"
