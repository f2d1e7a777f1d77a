"""Optional tracing: OpenTelemetry if its API is installed."""

import importlib.util
from typing import Protocol

from pragmatic_ddd.application.arguments import check_type
from pragmatic_ddd.application.outbox.encoding import HeaderSource
from pragmatic_ddd.ports import IEventManager


class ITracing(Protocol):
    """See ``pragmatic_ddd_opentelemetry.Tracing``."""

    def headers(self, headers: HeaderSource) -> HeaderSource: ...

    def event_manager(self, manager: IEventManager) -> IEventManager: ...


class _NoTracing:
    def headers(self, headers: HeaderSource) -> HeaderSource:
        return headers

    def event_manager(self, manager: IEventManager) -> IEventManager:
        return manager


def tracing_for(*, is_enabled: bool) -> ITracing:
    """Return the tracing to use, which does nothing if it is disabled or not installed."""
    check_type("tracing", is_enabled, bool)
    # The namespace package may exist without the API.
    if is_enabled and all(map(importlib.util.find_spec, ["opentelemetry", "opentelemetry.trace"])):
        from pragmatic_ddd_opentelemetry import Tracing  # an optional extra

        return Tracing()
    return _NoTracing()
