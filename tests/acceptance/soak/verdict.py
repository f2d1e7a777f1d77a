"""Decides whether a soak has passed."""

import re
from collections.abc import Iterator
from typing import Any

from tests.acceptance.soak import effects, growth
from tests.acceptance.soak.traffic import EVENTS_PER_SECOND

_LOWEST_RATE = 0.98 * EVENTS_PER_SECOND
_WARNING = re.compile(r" (WARNING|ERROR|CRITICAL) |^(WARNING|ERROR):|\wWarning: ")
# The reports of the calls that fail or hang on purpose.
_INJECTED = re.compile(
    r"subscriber '(ledger|mail)' failed and will retry .*"
    r"(RuntimeError: the partner has refused|HandlerTimeoutError: .* was in _misbehave)"
)


def unexpected_warnings(log: str) -> list[str]:
    """Return the warnings and errors in a log, except those about the injected failures."""
    warnings = filter(_WARNING.search, log.splitlines())
    return [line for line in warnings if not _INJECTED.search(line)]


def problems(report: dict[str, Any]) -> Iterator[str]:
    """Describe each reason for which a run fails."""
    for fault in effects.FAULTS:
        if report[fault]:
            yield f"{fault}: {report[fault]}"
    yield from _traffic_problems(report)
    if report["unexpected_warnings"]:
        yield f"the logs have {len(report['unexpected_warnings'])} unexpected warnings"
    for command, exit_code in report["exit_codes"].items():
        if exit_code:
            yield f"`pragmatic-ddd {command}` has exited with {exit_code}"
    if report["minutes"] >= growth.SHORTEST_JUDGED_RUN:
        yield from growth.growing(report["samples"])


def _traffic_problems(report: dict[str, Any]) -> Iterator[str]:
    rate = report["events"] / report["minutes"] / 60
    if rate < _LOWEST_RATE:
        yield f"the traffic has caused only {rate:.1f} events a second"
    if report["cron_ticks"] < int(report["minutes"]):
        yield f"the cron job has run only {report['cron_ticks']} times"
    for outcome, count in report["requests"].items():
        # A restart may break a connection, but no request may receive an error.
        if outcome.isdigit() and outcome != "200":
            yield f"{count} requests have failed with status {outcome}"
