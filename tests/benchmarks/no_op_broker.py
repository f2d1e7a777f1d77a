"""An event manager that costs nothing, for benchmarks of the way to the broker."""

from pragmatic_ddd_local import InMemoryEventManager
from tests.benchmarks.topics import SERIALIZER


class NoOpBroker:
    """Consumes nothing. A subclass confirms the messages in ``publish_stored``.

    It wraps an in-memory event manager, so that an ``Application`` treats it as a broker.
    """

    intake_group = "bench"

    def __init__(self) -> None:
        self._manager = InMemoryEventManager(SERIALIZER)

    def __getattr__(self, name: str) -> object:
        return getattr(self._manager, name)

    def store_with(self, intake: object) -> None:
        pass
