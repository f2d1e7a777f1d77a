"""The lifecycle of an event manager, which is started once and runs in one process."""

import enum
import os
import threading

import attrs

from pragmatic_ddd.errors import InfrastructureError


class _Stage(enum.Enum):
    NEW = "has not been started: call start()"
    STARTED = "started"
    SHUT_DOWN = "has been shut down"


@attrs.define
class Lifecycle:
    """Tracks whether an event manager is new, started or shut down. Thread-safe.

    Attributes:
        owner: The event manager's name, used in errors.
    """

    owner: str
    _stage: _Stage = attrs.field(default=_Stage.NEW, init=False)
    _process_id: int = attrs.field(default=0, init=False)
    # Reentrant, because a signal handler may call shut_down() during start().
    _lock: threading.RLock = attrs.field(factory=threading.RLock, init=False, repr=False)

    def start(self) -> bool:
        """Mark the event manager as started. Return ``False`` if it already was.

        Raises:
            InfrastructureError: The event manager has been shut down.
        """
        with self._lock:
            if self._stage is _Stage.SHUT_DOWN:
                raise InfrastructureError(
                    f"{self.owner} cannot start: it {self._stage.value}; create a new one"
                )
            if self._stage is _Stage.STARTED:
                return False
            self._stage = _Stage.STARTED
            self._process_id = os.getpid()
            return True

    def shut_down(self) -> bool:
        """Mark the event manager as shut down. Return whether it was running in this process."""
        if self._process_id not in (0, os.getpid()):
            return False  # in a forked child, where the lock may have been held by the parent
        with self._lock:
            was_started = self._stage is _Stage.STARTED
            self._stage = _Stage.SHUT_DOWN
            return was_started

    def obstacle(self) -> str | None:
        """Return the reason why the event manager cannot be used, or ``None`` if it is running."""
        if self._stage is not _Stage.STARTED:
            return f"{self.owner} {self._stage.value}"
        if self._process_id != os.getpid():
            return (
                f"{self.owner} was started before this process was forked: "
                f"create and start a new one after the fork"
            )
        return None
