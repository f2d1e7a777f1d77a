"""Finds the broadcasts of one aggregate that can overtake each other."""

from collections.abc import Iterator, Sequence

from pragmatic_ddd.application.broadcast import BroadcastSubscriber
from pragmatic_ddd.application.diagnosis import Problem
from pragmatic_ddd_app.declarations.subscription import Subscription, subscribed_names


def broadcast_problems(durable: Sequence[Subscription]) -> Iterator[Problem]:
    """Check the subscribers whose handlers are a ``BroadcastSubscriber``."""
    senders: dict[tuple[str, str], list[Subscription]] = {}
    for subscription in durable:
        handler = subscription.handler
        if isinstance(handler, BroadcastSubscriber):
            senders.setdefault((handler.topic, handler.aggregate_type), []).append(subscription)
    for (topic, aggregate_type), subscriptions in senders.items():
        if problem := order_problem(topic, aggregate_type, subscriptions):
            yield problem


def order_problem(
    topic: str, aggregate_type: str, senders: Sequence[Subscription]
) -> Problem | None:
    """Return a problem if an aggregate's events reach a topic through different queues."""
    events: dict[str, set[str]] = {}
    for sender in senders:
        if sender.options.ordered:
            events.setdefault(sender.name, set()).update(subscribed_names([sender]))
    # Names that send the same events, as for two versions of a contract, each keep the order.
    if len(set(map(frozenset, events.values()))) <= 1:
        return None
    problem = (
        f"subscribers {' and '.join(map(repr, sorted(events)))} broadcast {aggregate_type} to "
        f"topic {topic!r}. Each name has its own queue, so the messages of one aggregate can "
        "overtake each other"
    )
    fix = (
        "declare them under one name; if they are deployed, also run `pragmatic-ddd subscribers "
        "rename OLD NEW --merge`. If no receiver needs their order, pass ordered=False"
    )
    return Problem(problem, fix)
