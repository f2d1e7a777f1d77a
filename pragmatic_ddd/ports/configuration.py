"""Port for reading settings."""

from abc import abstractmethod
from typing import Protocol


class IConfigurationSource(Protocol):
    """Provides settings by key, such as ``outbox.poll-interval``. Thread-safe.

    A source may define two optional methods. ``keys()`` returns all keys, so that misspelled ones
    can be reported. ``origin(key)`` describes a setting's location for error messages, such as
    ``in shop.toml`` or ``from OUTBOX_POLL_INTERVAL``.

    Implementations must pass ``ConfigurationSourceContract``.
    """

    @abstractmethod
    def get(self, key: str) -> object:
        """Return a setting as a string, or as a typed value if the source supports types.

        Args:
            key: Dotted prefix and name in kebab-case.

        Returns:
            The value, or ``None`` if it is not set.
        """
