"""Liveness and readiness, of one component and of a process."""

import threading
from collections.abc import Iterable, Mapping
from typing import Self

import attrs

__all__ = ["ComponentHealth", "HealthReport"]


@attrs.frozen(kw_only=True)
class ComponentHealth:
    """The state of a relay, of the consumers or of the application.

    Attributes:
        is_live: ``False`` if it has stopped or stalled, so that a restart would help.
        is_ready: Whether it is live and knows of nothing that keeps it from working.
        detail: The state in words. It never contains an error message, a URL or a payload.
    """

    is_live: bool
    is_ready: bool
    detail: str

    @classmethod
    def ready(cls, detail: str = "running") -> Self:
        """Return the state of a component that works."""
        return cls(is_live=True, is_ready=True, detail=detail)

    @classmethod
    def not_ready(cls, detail: str) -> Self:
        """Return the state of a component that waits, and will resume without a restart."""
        return cls(is_live=True, is_ready=False, detail=detail)

    @classmethod
    def not_live(cls, detail: str) -> Self:
        """Return the state of a component that has stopped or stalled."""
        return cls(is_live=False, is_ready=False, detail=detail)


@attrs.frozen
class HealthReport:
    """The state of a process.

    Attributes:
        components: The state of each component, by name.
    """

    components: Mapping[str, ComponentHealth]

    @property
    def is_live(self) -> bool:
        """Whether every component is live."""
        return all(component.is_live for component in self.components.values())

    @property
    def is_ready(self) -> bool:
        """Whether every component is ready."""
        return all(component.is_ready for component in self.components.values())

    def as_dict(self) -> dict[str, object]:
        """Return the report as JSON-compatible values."""
        components = {
            name: {"live": state.is_live, "ready": state.is_ready, "detail": state.detail}
            for name, state in self.components.items()
        }
        return {"live": self.is_live, "ready": self.is_ready, "components": components}


def consumer_health(thread: threading.Thread | None, *, is_reconnecting: bool) -> ComponentHealth:
    """Return the state of a broker consumer that runs in this thread."""
    if thread is None or not thread.is_alive():
        return ComponentHealth.not_live("a consumer thread has stopped; see the log")
    if is_reconnecting:
        return ComponentHealth.not_ready("reconnecting to the broker")
    return ComponentHealth.ready()


def least_healthy(states: Iterable[ComponentHealth]) -> ComponentHealth:
    """Return the worst of several states; of equally good ones, the first."""
    return min(states, key=lambda state: (state.is_live, state.is_ready))
