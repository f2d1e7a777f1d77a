"""A registry of projectors: functions that convert a source, usually an aggregate, to a view.

For example::

    projectors = ProjectorRegistry()
    projectors.register(Order, OrderSummary, summary_of)
    projectors.project(order, OrderSummary)

The registry is for generic code. If you know which projector you need, call it directly.
"""

from collections.abc import Callable, Iterable
from typing import Any, cast

import attrs

from pragmatic_ddd.application.inputs.arguments import check_type, safe_repr
from pragmatic_ddd.domain.callables import warn_if_async
from pragmatic_ddd.errors import ConfigurationError


@attrs.define(eq=False)
class ProjectorRegistry:
    """Looks up projector functions by source type and view type.

    Register all projectors at startup. After that, the registry is thread-safe.
    """

    # Any: each function's argument and return types are given by its key.
    _projectors: dict[tuple[type, type], Callable[[Any], Any]] = attrs.field(
        factory=dict, init=False
    )

    def register[SourceT, ViewT](
        self,
        source_type: type[SourceT],
        view_type: type[ViewT],
        projector: Callable[[SourceT], ViewT],
    ) -> None:
        """Register a projector for a source type and its subclasses.

        Raises:
            ConfigurationError: These types already have a projector, which is kept.
            TypeError: A type is not a class, or the projector is not callable.
        """
        check_type("source_type", source_type, type)
        check_type("view_type", view_type, type)
        if not callable(projector):
            raise TypeError(f"projector = {safe_repr(projector)}: expected a function")
        warn_if_async("projector", projector)
        key = (source_type, view_type)
        if key in self._projectors:
            raise ConfigurationError([f"a projector is already registered for {_describe(*key)}"])
        self._projectors[key] = projector

    def project[ViewT](self, source: object, view_type: type[ViewT]) -> ViewT:
        """Return a view of a source, using the projector of its most specific class.

        Raises:
            ConfigurationError: No matching projector is registered.
        """
        for base in type(source).__mro__:
            projector = self._projectors.get((base, view_type))
            if projector is not None:
                return cast("ViewT", projector(source))  # the key holds the type
        raise ConfigurationError(
            [f"no projector is registered for {_describe(type(source), view_type)}"]
        )

    def project_all[ViewT](self, sources: Iterable[object], view_type: type[ViewT]) -> list[ViewT]:
        """Return a view of each source, in the same order.

        Raises:
            ConfigurationError: A source has no matching projector.
        """
        return [self.project(source, view_type) for source in sources]


def _describe(source_type: type, view_type: type) -> str:
    return f"{source_type.__qualname__} -> {view_type.__qualname__}"
