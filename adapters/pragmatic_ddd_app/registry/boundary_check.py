"""Finds the subscribers and jobs that would never run, because no event or job reaches them."""

from collections.abc import Iterator, Sequence

from pragmatic_ddd.application.diagnosis import Problem
from pragmatic_ddd.domain import DomainEvent, Job
from pragmatic_ddd_app.declarations.recurring import runs_job
from pragmatic_ddd_app.declarations.subscription import Subscription
from pragmatic_ddd_app.registry.durable import DurableSetup
from pragmatic_ddd_app.wiring.messaging import Messaging


def unlisted_event_problems(
    messaging: Messaging, setup: DurableSetup, declared: Sequence[Subscription]
) -> Iterator[Problem]:
    """Yield each subscribed event that is neither the service's own nor received from a topic."""
    if not messaging.has_broker:
        return
    accounted_for = set(messaging.listed)
    # An event reaches all its subscribers, so the topic of one of them is enough.
    for subscription in setup.boundary.consumers():
        accounted_for.update(subscription.event_types)
    recurring_names = setup.recurring_names
    for subscription in declared:
        for event in subscription.event_types:
            if event in accounted_for or issubclass(event, Job):
                continue
            # ``topic={Timeout: None}`` declares a saga's timeout.
            if event.event_type in recurring_names or subscription.is_local:
                continue
            accounted_for.add(event)
            yield _unlisted_event_problem(event, subscription)


def served_elsewhere_problems(
    messaging: Messaging, setup: DurableSetup, declared: Sequence[Subscription]
) -> Iterator[Problem]:
    """Yield each command that lacks a topic, or that a local subscriber would wait for in vain."""
    boundary = setup.boundary
    received = {job for consumer in boundary.consumers() for job in consumer.event_types}
    for job in boundary.jobs:
        if not boundary.is_command(job):
            continue
        if job not in messaging.routed:
            yield Problem(
                f"durable.served-elsewhere lists job {job.event_type}, which has no topic",
                f"set event.topic.{job.event_type} to the topic that its service reads",
            )
        for subscription in declared:
            if runs_job(subscription, job) and job not in received:
                yield Problem(
                    f"durable.served-elsewhere sends job {job.event_type} to another service, so "
                    f"subscriber {subscription.name!r} would never run it",
                    "remove the job from that setting to run it here, or remove the subscriber",
                )


def _unlisted_event_problem(event: type[DomainEvent], subscription: Subscription) -> Problem:
    name = event.__name__
    verb = "raises" if subscription.saga is None else "raises or schedules"
    fix = f"if this service {verb} it, add {name} to Application.service(events=[...]); "
    if subscription.tables:
        fix += "a read model cannot take another service's event"
    elif subscription.saga is None:
        fix += "if another service does, pass that service's topic= to the subscriber"
    else:
        fix += f'if another service raises it, pass topic={{{name}: "its topic"}} to the saga'
    return Problem(
        f"subscriber {subscription.name!r} takes {event.event_type}, which is not listed as this "
        "service's own event and comes from no topic",
        fix,
    )
