"""What all event managers share: subscriber registration and the ``with`` statement."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from types import TracebackType
from typing import Self

from pragmatic_ddd.application.events.subscribers import SubscriberRegistry
from pragmatic_ddd.domain.events import DomainEvent
from pragmatic_ddd.ports.subscribers import Delivery, Subscriber


class EventManagerBase(ABC):
    """Implements ``ISubscriberRegistry`` with the ``_registry`` field that a subclass declares."""

    __slots__ = ()  # no fields, so that it can be combined with another slotted base class

    _registry: SubscriberRegistry

    @abstractmethod
    def start(self) -> None:
        """Start the event manager; see ``ILifecycle``."""

    @abstractmethod
    def shutdown(self) -> None:
        """Stop the event manager; see ``ILifecycle``."""

    def register_subscriber[EventT: DomainEvent](
        self,
        code: str,
        event_type: type[EventT],
        handler: Callable[[EventT], None],
        *,
        condition: Callable[[EventT], bool] | None = None,
        depends_on: Sequence[str] = (),
        delivery: Delivery = Delivery.IMMEDIATE,
    ) -> None:
        """Register a handler; see ``ISubscriberRegistry``."""
        self._registry.register_subscriber(
            code,
            event_type,
            handler,
            condition=condition,
            depends_on=depends_on,
            delivery=delivery,
        )

    def subscribers(self) -> Mapping[str, Sequence[Subscriber]]:
        """Return all subscribers; see ``ISubscriberRegistry``."""
        return self._registry.subscribers()

    def dependencies(self) -> Mapping[str, Sequence[tuple[str, str]]]:
        """Return the dependencies between subscribers; see ``ISubscriberRegistry``."""
        return self._registry.dependencies()

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.shutdown()
