"""Says why a saga has ignored an event."""

from pragmatic_ddd.ports.timers import IgnoreReason

_IGNORED = {
    IgnoreReason.COMPLETED: "the instance had completed",
    IgnoreReason.MISSING: "the instance had not started",
    IgnoreReason.CANCELLED: "its timer had been cancelled or replaced",
}


def describe_ignored(reason: str | None) -> str | None:
    """Return the ``ignore_reason`` of a delivery in words."""
    return reason and f"ignored, because {_IGNORED[IgnoreReason(reason)]}"
