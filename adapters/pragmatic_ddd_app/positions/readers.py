"""Which subscribers read each topic, and where they start in one that has been retired."""

from collections import defaultdict
from collections.abc import Collection, Mapping

from pragmatic_ddd.ports.positions import Start
from pragmatic_ddd_app.registry.boundary import names_of
from pragmatic_ddd_app.registry.subscriptions import Subscriptions
from pragmatic_ddd_sqlalchemy.deliveries.positions import Reader


def topic_readers(subscriptions: Subscriptions) -> dict[str, set[Reader]]:
    """Return the consumed topics, each with its declared subscribers and their event names."""
    boundary = subscriptions.durable.boundary
    readers: dict[str, set[Reader]] = defaultdict(set)
    for subscription in subscriptions.declared:
        for event in subscription.event_types:
            for topic in boundary.consumed_topics(subscription, event):
                readers[topic].update((subscription.name, name) for name in names_of([event]))
    return dict(readers)


def starts_in_retired(
    retired: Mapping[str, set[Reader]],
    starts: Mapping[str, Start | None],
    readers: Mapping[str, Collection[Reader]],
) -> dict[str, Start | None]:
    """Return the start in each consumed topic of ``PositionRows.retired``.

    A rollback can bring back a removed subscriber. Its deliveries are gone, so ``"earliest"`` would
    repeat its effects, and without a ``start`` the rollback would fail. It therefore starts now.
    """
    return {
        topic: start if retired[topic].isdisjoint(readers[topic]) else "now"
        for topic, start in starts.items()
        if topic in retired
    }
