"""Logs each warning about settings once, although an application binds them many times."""

from collections.abc import Iterator

import attrs

from pragmatic_ddd.application.configuration.sources import LayeredConfigurationSource
from pragmatic_ddd.ports.configuration import IConfigurationSource


@attrs.frozen
class LoggedWarnings:
    """A layer without settings, which remembers the warnings about the source that it is in."""

    texts: set[str] = attrs.field(factory=set, init=False, eq=False, repr=False)

    def get(self, key: str) -> None:
        """Return no setting."""
        del key


def is_new_warning(source: IConfigurationSource, text: str) -> bool:
    """Remember a warning, and return whether it must be logged."""
    memory = next(_memories(source), None)
    if memory is None:
        return True
    is_new = text not in memory.texts
    memory.texts.add(text)
    return is_new


def _memories(source: object) -> Iterator[LoggedWarnings]:
    if isinstance(source, LoggedWarnings):
        yield source
    elif isinstance(source, LayeredConfigurationSource):
        for layer in source.sources:
            yield from _memories(layer)
    elif (wrapped := getattr(source, "_warns_for", None)) is not None:
        yield from _memories(wrapped)
