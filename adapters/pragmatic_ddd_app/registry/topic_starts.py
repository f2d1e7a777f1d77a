"""Collects and checks the ``start`` arguments of an application's subscribers."""

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from pragmatic_ddd.application.events.broker import broker_manager_of
from pragmatic_ddd.application.events.positions import stored_positions_of
from pragmatic_ddd.application.outbox.destination.identity import broker_of
from pragmatic_ddd.errors import SubscriptionError
from pragmatic_ddd_app.declarations.subscription import Subscription
from pragmatic_ddd_app.wiring.messaging import Messaging

if TYPE_CHECKING:
    from pragmatic_ddd.ports.positions import Start

TopicsOf = Callable[[Subscription], Sequence[str]]


def topic_starts(
    subscriptions: Sequence[Subscription], topics_of: TopicsOf
) -> "dict[str, Start | None]":
    """Return the consumed topics, each with the ``start`` that any of its subscribers has."""
    starts: dict[str, Start | None] = {}
    for subscription in subscriptions:
        for topic in topics_of(subscription):
            starts[topic] = starts.get(topic) or subscription.start
    return starts


def check_start(
    new: Subscription, earlier: Sequence[Subscription], topics_of: TopicsOf, messaging: Messaging
) -> None:
    """Raise ``SubscriptionError`` if a subscriber's ``start`` cannot take effect."""
    # Without a broker, no topic is consumed, but a test should still show a conflict.
    topics = set(topics_of(new) or new.topics)
    problem = None
    if topics and messaging.has_broker:
        problem = _broker_problem(new, messaging.inspected)
    elif messaging.has_broker and new.saga is None:  # a saga's other events may have a topic
        problem = "start applies only to another service's topic: pass topic=, or remove start"
    for other in earlier:
        if other.start in (None, new.start):
            continue
        if shared := sorted(topics.intersection(topics_of(other) or other.topics)):
            problem = (
                f"it has start={new.start!r} for topic {shared[0]}, but {other.name!r} has "
                f"start={other.start!r}. A service has one position in a topic: keep one value"
            )
    if problem:
        raise SubscriptionError(f"subscriber {new.name!r}: {problem}")


def _broker_problem(new: Subscription, manager: object) -> str | None:
    if stored_positions_of(manager) is not None:
        return None
    if broker_manager_of(manager) is None:
        return (
            f"the application cannot reach an event manager inside {manager.__class__.__name__}, "
            "so it cannot apply start or store a position, and could handle the topic's whole "
            "history: forward all other members with __getattr__, and keep start. If the class is "
            "not a wrapper, set the group's position on its broker before you remove start"
        )
    if broker_of(manager) != "rabbitmq":
        return f"{manager.__class__.__name__} leaves the position to its broker: remove start"
    if new.start == "earliest":
        return (
            'RabbitMQ keeps no events from before a group\'s first start: pass start="now", and '
            "have the publisher resend the earlier events"
        )
    return None
