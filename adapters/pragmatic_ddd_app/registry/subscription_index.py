"""The accepted subscriptions, indexed so that a new one is compared only with related ones."""

from collections import defaultdict

from pragmatic_ddd.domain import DomainEvent
from pragmatic_ddd_app.declarations.subscription import Subscription, subscribed_names


class SubscriptionIndex:
    """Each method returns subscriptions in the order of their declaration.

    Attributes:
        declared: All of them. An entry may be replaced by one with the same name and events.
        event_names: The names and aliases of their events.
    """

    def __init__(self) -> None:
        self.declared: list[Subscription] = []
        self.event_names: set[str] = set()
        # The values are positions in ``declared``.
        self._by_name: defaultdict[str, list[int]] = defaultdict(list)
        self._by_event: defaultdict[str, list[int]] = defaultdict(list)
        self._read_models: list[int] = []

    def add(self, new: Subscription) -> None:
        """Add a resolved subscription."""
        position = len(self.declared)
        self.declared.append(new)
        self.event_names |= subscribed_names([new])
        self._by_name[new.name].append(position)
        for event in new.event_types:
            self._by_event[event.event_type].append(position)
        if new.tables:
            self._read_models.append(position)

    def named(self, name: str) -> list[Subscription]:
        """Return the handlers of one subscriber."""
        return [self.declared[position] for position in self._by_name.get(name, ())]

    def of_event(self, event: type[DomainEvent]) -> list[Subscription]:
        """Return those that take an event with this one's name."""
        return [self.declared[position] for position in self._by_event.get(event.event_type, ())]

    def related_to(self, new: Subscription) -> list[Subscription]:
        """Return those that share its name or an event with it, and all read models."""
        positions = {*self._read_models, *self._by_name.get(new.name, ())}
        for event in new.event_types:
            positions.update(self._by_event.get(event.event_type, ()))
        return [self.declared[position] for position in sorted(positions)]
