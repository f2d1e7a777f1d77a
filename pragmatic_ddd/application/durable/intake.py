"""Stores received events for a group's subscribers, and wakes those of this process."""

import contextlib
from collections.abc import Callable, Collection, Iterator, Sequence

import attrs

from pragmatic_ddd.errors import EventDeserializationError, InboxUnavailableError
from pragmatic_ddd.ports.consumer import ReceivedEvent
from pragmatic_ddd.ports.deliveries import IDeliveryStore


@attrs.frozen
class Intake:
    """Implements ``IIntake`` with a delivery store. Thread-safe.

    Attributes:
        deliveries: The group's deliveries.
        wake: Called after each commit with the names of the subscribers.
    """

    deliveries: IDeliveryStore
    wake: Callable[[Collection[str]], None]

    def store(self, events: Sequence[ReceivedEvent]) -> Collection[str]:
        """See ``IIntake.store``."""
        with _as_outage():
            subscribers = self.deliveries.store(events)
        self.wake({name for names in subscribers.values() for name in names})
        return subscribers.keys()

    def is_subscribed(self, event_type: str) -> bool:
        """See ``IIntake.is_subscribed``."""
        with _as_outage():
            return event_type in self.deliveries.event_types()


@contextlib.contextmanager
def _as_outage() -> Iterator[None]:
    """Make a message wait, unless it is invalid: as a broker's dead letter, it is overtaken."""
    try:
        yield
    except EventDeserializationError:
        raise
    except Exception as error:
        raise InboxUnavailableError(f"cannot store for durable subscribers: {error}") from error
