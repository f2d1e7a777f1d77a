"""What ``durable=True`` adds to an application before it starts."""

import datetime as dt
from collections.abc import Sequence

from pragmatic_ddd.application.arguments import offers
from pragmatic_ddd.application.capabilities import IStoresMessages
from pragmatic_ddd.application.durable.config import DurableConfig
from pragmatic_ddd.errors import ConfigurationError, OutboxStoreError, SubscriptionError
from pragmatic_ddd.ports import Delivery
from pragmatic_ddd.ports.deliveries import Registration
from pragmatic_ddd_app.subscribers import Subscription, subscribed_names
from pragmatic_ddd_app.wiring import Wiring
from pragmatic_ddd_sqlalchemy.durable.tables import durable_tables
from pragmatic_ddd_sqlalchemy.rows import checked_text


class DurableSetup:
    """The tables, the settings and the group.

    Attributes:
        group: The consumer group; without a broker, the outbox table's name. It is ``None`` in a
            process that has a broker and only publishes.
    """

    def __init__(self, wiring: Wiring) -> None:
        self._messaging = messaging = wiring.messaging
        if messaging.is_custom and not offers(messaging.inspected, IStoresMessages):
            problem = (
                f"durable=True does not support {type(messaging.inspected).__name__}: omit "
                "event_manager, or pass a subclass of BrokerEventManager"
            )
            raise ConfigurationError([problem])
        self.config = DurableConfig.bind(wiring.settings)
        self.group: str | None = wiring.store.table.name
        if offers(messaging.inspected, IStoresMessages):
            self.group = messaging.inspected.intake_group
        if self.group is not None and (invalid := _key_problem("group", self.group)):
            raise ConfigurationError([invalid])
        self.tables = durable_tables(wiring.metadata, wiring.store.table.schema)

    def check(self, new: Subscription, declared: Sequence[Subscription]) -> None:
        """Raise ``SubscriptionError`` if a subscriber cannot be durable."""
        problem = _key_problem("the name", new.name)
        for name in ("concurrency", "ordered"):
            values = {getattr(one.options, name) for one in declared if one.name == new.name}
            if values - {getattr(new.options, name)}:
                problem = f"handlers with one name share their queues: give them the same {name}"
        if new.delivery is Delivery.DELAYED and not self._delay(new):
            problem = "with durable=True, replace delivery=DELAYED with delay=timedelta(...)"
        if problem:
            raise SubscriptionError(f"subscriber {new.name!r}: {problem}")

    def registrations(self, subscriptions: Sequence[Subscription]) -> list[Registration]:
        """Return the rows of the subscriptions table."""
        return [
            Registration(
                subscriber=one.name,
                event_type=name,
                delay=self._delay(one),
                is_ordered=one.options.ordered,
                depends_on=tuple(one.depends_on),
            )
            for one in subscriptions
            for name in sorted(subscribed_names([one]))
        ]

    def _delay(self, one: Subscription) -> dt.timedelta:
        delay = one.options.delay
        if delay is None and one.delivery is Delivery.DELAYED:
            delay = getattr(self._messaging.config, "delay", None)
        return delay if isinstance(delay, dt.timedelta) else dt.timedelta()


def _key_problem(name: str, value: str) -> str | None:
    try:
        checked_text(name, value)
    except OutboxStoreError as error:
        return str(error)
    return None
