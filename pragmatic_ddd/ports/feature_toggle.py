"""Port for feature toggles."""

import enum
from abc import abstractmethod
from typing import Protocol


class ToggleState(enum.Enum):
    """The rollout state of a feature.

    Attributes:
        OFF: Disabled for all subjects.
        ROLLOUT: Enabled for the subjects in the rollout.
        ON: Enabled for all subjects.
    """

    OFF = "off"
    ROLLOUT = "rollout"
    ON = "on"


class IFeatureToggle(Protocol):
    """Decides whether a feature is enabled. Thread-safe.

    Implementations must pass ``FeatureToggleContract``.
    """

    @abstractmethod
    def is_enabled(self, feature: str, *, subject_id: str | None = None) -> bool:
        """Return whether a feature is enabled. The result is stable for a given subject.

        Args:
            feature: The feature name, such as ``new-pricing``.
            subject_id: The id of a user, tenant, order or similar. Without it, a feature in
                ``ROLLOUT`` is disabled.

        Raises:
            ValueError: There is no such feature.
            TypeError: ``subject_id`` is not a string.
        """

    @abstractmethod
    def state_of(self, feature: str) -> ToggleState:
        """Return the rollout state of a feature.

        Raises:
            ValueError: There is no such feature.
        """
