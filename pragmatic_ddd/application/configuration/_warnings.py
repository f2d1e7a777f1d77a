"""Logs each warning about settings once, although an application binds them many times."""

import attrs

from pragmatic_ddd._misuse import MisuseLog
from pragmatic_ddd.application.configuration.sources import LayeredConfigurationSource


@attrs.frozen
class MisuseLayer:
    """A layer without settings, which is the scope of the warnings about its source."""

    scope: MisuseLog = attrs.field(factory=lambda: MisuseLog(__name__), eq=False, repr=False)

    def get(self, key: str) -> None:
        """Return no setting."""
        del key

    def keys(self) -> list[str]:
        """Return no key."""
        return []


def scope_of(source: object) -> MisuseLog | None:
    """Return the scope of the source's ``MisuseLayer``, if it has one."""
    if isinstance(source, MisuseLayer):
        return source.scope
    if isinstance(source, LayeredConfigurationSource):
        return next(filter(None, map(scope_of, source.sources)), None)
    wrapped = getattr(source, "_warns_for", None)
    return None if wrapped is None else scope_of(wrapped)
