"""Finds the subscribers for which ``depends_on`` does not ensure that the dependency has run."""

from collections.abc import Sequence

from pragmatic_ddd.application.diagnosis import Problem
from pragmatic_ddd_app.declarations.subscription import Subscription, by_name, subscribed_names


def dependency_problems(declared: Sequence[Subscription]) -> list[Problem]:
    """Return a problem for each dependency that skips events or ticks."""
    handlers = by_name(declared)
    edges = [
        (dependent, dependency)
        for dependent in declared
        for name in dependent.depends_on
        for dependency in handlers.get(name, ())
    ]
    pairs = {
        (dependent.name, dependency.name)
        for dependent, dependency in edges
        if dependency.options.latest_only
        and not subscribed_names([dependent]).isdisjoint(subscribed_names([dependency]))
    }
    cron_pairs = {
        (dependent.name, dependency.name)
        for dependent, dependency in edges
        if dependent.cron_ticks & dependency.cron_ticks
    }
    return [
        *(_problem(*pair) for pair in sorted(pairs - cron_pairs)),
        *(_cron_problem(*pair) for pair in sorted(cron_pairs)),
    ]


def _cron_problem(dependent: str, dependency: str) -> Problem:
    problem = (
        f"subscriber {dependent!r} depends on {dependency!r} for a cron job. A replaced tick "
        f"counts as finished, so {dependent!r} can run although {dependency!r} has failed"
    )
    return Problem(problem, f"let {dependency!r} enqueue another job for {dependent!r} instead")


def _problem(dependent: str, dependency: str) -> Problem:
    problem = (
        f"subscriber {dependent!r} depends on {dependency!r}, which has latest_only=True. A "
        f"superseded event counts as finished, so {dependent!r} can handle it before "
        f"{dependency!r} has run at all"
    )
    fix = (
        f"remove latest_only from {dependency!r}, or let it publish an event when it has "
        f"finished, and subscribe {dependent!r} to that event instead"
    )
    return Problem(problem, fix)
