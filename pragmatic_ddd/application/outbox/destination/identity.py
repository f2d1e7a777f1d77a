"""Names the place to which an event manager sends the rows of an outbox.

The names are a stored format: see ADR 0040.
"""

from typing import Final

import attrs

from pragmatic_ddd.application.events.broker import BrokerEventManager, broker_manager_of
from pragmatic_ddd.application.events.topics import only_topic
from pragmatic_ddd.application.outbox.config import OutboxRelayConfig

IN_PROCESS: Final = "in-process"
GROUP_PREFIX: Final = "group:"
CUSTOM_BROKER: Final = "custom-broker"
_CUSTOM_TOPIC_PREFIX: Final = "broker:"

# By the package of their event manager.
_BROKERS = {
    "pragmatic_ddd_kafka": "kafka",
    "pragmatic_ddd_rabbitmq": "rabbitmq",
    "pragmatic_ddd_redis": "redis",
    "pragmatic_ddd_rocketmq": "rocketmq",
    "pragmatic_ddd_rocketmq_grpc": "rocketmq",
}


@attrs.frozen(kw_only=True)
class Destination:
    """A broker's default topic, the durable subscribers of a group, or the sending process.

    Attributes:
        name: ``outbox.destination``, or else the derived name.
        derived_name: Such as ``rocketmq:orders``, ``group:shop`` or ``in-process``. It is ``None``
            if the event manager's destination is unknown.
        previous: The name of the destination that an operator allows it to replace.
        group: The group of the sender's own subscribers.
    """

    name: str
    derived_name: str | None
    previous: str | None = None
    group: str | None = None

    @property
    def has_no_broker(self) -> bool:
        """Whether its events are known to reach only this service's own subscribers."""
        return self.derived_name is not None and not is_on_broker(self.derived_name)

    @property
    def is_unspecific(self) -> bool:
        """Whether it stands for any custom adapter, and so only keeps out senders without a broker.

        Released programs share an outbox between such adapters, and move it without a setting.
        """
        return self.derived_name == CUSTOM_BROKER

    @property
    def has_known_receipts(self) -> bool:
        """Whether the receipts of its sent rows show their destination."""
        return self.derived_name is not None and not _is_custom(self.derived_name)

    def may_replace(self, name: str) -> bool:
        """Return whether the name is that of any custom adapter, and this sender has a broker."""
        return name == CUSTOM_BROKER and not self.has_no_broker

    def shares_broker(self, name: str) -> bool:
        """Return whether a derived name can be a topic that this service had for single events."""
        kind = (self.derived_name or "").partition(":")[0]
        return kind in _BROKERS.values() and name.startswith(f"{kind}:")


def destination_of(
    publisher: object, config: OutboxRelayConfig, local_group: str | None = None
) -> Destination | None:
    """Return an event manager's destination, or ``None`` if it cannot be compared with others.

    Args:
        publisher: The event manager.
        config: The outbox settings.
        local_group: The group for which events are stored directly, if that replaces the manager.
    """
    group = local_group
    if _package_of(publisher) == "pragmatic_ddd_local":
        group = group or getattr(publisher, "local_group", None)
    derived_name = None
    if group is not None:
        derived_name = GROUP_PREFIX + group
    elif _package_of(publisher) == "pragmatic_ddd_local":
        derived_name = IN_PROCESS
    elif (broker := broker_of(publisher)) is not None:
        group = getattr(publisher, "intake_group", None)
        topic = only_topic(getattr(publisher, "topics", None))
        derived_name = None if topic is None else f"{broker}:{topic}"
    elif (adapter := _custom_adapter_of(publisher)) is not None:
        topic = only_topic(adapter.topics) if adapter._has_topic_destination else None  # noqa: SLF001
        if topic is not None:
            group = adapter.intake_group
            derived_name = f"{_CUSTOM_TOPIC_PREFIX}{adapter.config_prefix}:{topic}"
        elif not config.destination:
            derived_name = CUSTOM_BROKER  # a chosen name is compared like any other
    name = config.destination or derived_name
    if name is None:
        return None
    return Destination(
        name=name, derived_name=derived_name, previous=config.previous_destination, group=group
    )


def is_on_broker(name: str) -> bool:
    """Return whether a name has a form that is derived for a broker."""
    return _is_custom(name) or name.startswith(tuple(f"{kind}:" for kind in _BROKERS.values()))


def is_without_broker(name: str) -> bool:
    """Return whether a name has a form that is derived for a sender without a broker."""
    return name == IN_PROCESS or name.startswith(GROUP_PREFIX)


def broker_of(publisher: object) -> str | None:
    """Return the kind of broker of a built-in event manager. A subclass may send elsewhere."""
    return _BROKERS.get(_package_of(publisher))


def _is_custom(name: str) -> bool:
    return name == CUSTOM_BROKER or name.startswith(_CUSTOM_TOPIC_PREFIX)


def _custom_adapter_of(publisher: object) -> BrokerEventManager | None:
    """Return a program's own broker adapter. One that extends a built-in one has its receipts."""
    manager = broker_manager_of(publisher)
    packages = {base.__module__.partition(".")[0] for base in type(manager).__mro__}
    return manager if packages.isdisjoint(_BROKERS) else None


def _package_of(publisher: object) -> str:
    # Not type(), because the tracing proxy reports the class of the manager that it wraps.
    return publisher.__class__.__module__.partition(".")[0]
