"""Decides whether a soak has passed."""

from collections.abc import Iterator
from typing import Any

from tests.acceptance.soak import effects, growth
from tests.acceptance.soak.traffic import EVENTS_PER_SECOND

_LOWEST_RATE = 0.98 * EVENTS_PER_SECOND


def problems(report: dict[str, Any]) -> Iterator[str]:
    """Describe each reason for which a run fails."""
    for fault in effects.FAULTS:
        if report[fault]:
            yield f"{fault}: {report[fault]}"
    rate = report["events"] / report["minutes"] / 60
    if rate < _LOWEST_RATE:
        yield f"the traffic has caused only {rate:.1f} events a second"
    for outcome, count in report["requests"].items():
        # A restart may break a connection, but no request may receive an error.
        if outcome.isdigit() and outcome != "200":
            yield f"{count} requests have failed with status {outcome}"
    for command, exit_code in report["exit_codes"].items():
        if exit_code:
            yield f"`pragmatic-ddd {command}` has exited with {exit_code}"
    if report["minutes"] >= growth.SHORTEST_JUDGED_RUN:
        yield from growth.growing(report["samples"])
