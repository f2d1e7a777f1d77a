"""Lets a unit of work delay what follows a transaction until SQLAlchemy has finished with it."""

from collections.abc import Callable, Sequence

import attrs


@attrs.define(eq=False)
class EndCallbacks:
    """Runs the end-of-transaction callbacks of one session, at once unless they are deferred."""

    _deferred: list[Callable[[], None]] | None = None

    def defer(self) -> None:
        """Defer the end-of-transaction callbacks.

        A sender thread that is woken while this thread still holds the GIL has to wake up twice.
        """
        self._deferred = []

    def run_deferred(self) -> Sequence[Callable[[], None]]:
        """Run the deferred callbacks and return them.

        They keep the transaction's objects alive, so the caller decides when those are freed.
        """
        deferred = self._deferred or ()
        self._deferred = None
        for callback in deferred:
            callback()
        return deferred

    def run(self, callback: Callable[[], None]) -> None:
        """Run an end-of-transaction callback, or queue it if callbacks are deferred."""
        if self._deferred is None:
            callback()
        else:
            self._deferred.append(callback)
