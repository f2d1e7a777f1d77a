"""The failure message of a test that runs many seeds."""

import collections

_MAX_REPORTS = 10


def summary(failures, command_count):
    """Count the faults of each kind, and show the shortest reports."""
    kinds = collections.Counter(fault.partition(":")[0] for fault, _ in failures)
    reports = sorted((report for _, report in failures), key=len)
    heading = f"{len(failures)} of {command_count} commands broke the rule: {dict(kinds)}"
    return "\n\n".join([heading, *reports[:_MAX_REPORTS]])
