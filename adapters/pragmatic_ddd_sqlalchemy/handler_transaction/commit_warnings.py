"""Warns when a handler with ``allow_commit=True`` seems to rely on real commits."""

import contextlib
from collections.abc import Iterator

import attrs

from pragmatic_ddd._misuse import MisuseLog
from pragmatic_ddd.application.durable.calls import current_call
from pragmatic_ddd.application.durable.config import RetryLater
from pragmatic_ddd.application.durable.transaction_record import UNDONE_COMMIT
from pragmatic_ddd.application.outbox.sending.timeouts import watchdog

_misuse = MisuseLog(__name__)

OWN_SESSION_ADVICE = (
    "A task that commits should keep its own session: remove the handler's session parameter, and "
    "for a scoped session add the middleware SessionScope"
)
_SLOW_SECONDS = 3.0


@attrs.frozen(eq=False)
class CommitWarnings:
    """The warnings about one subscriber. Thread-safe."""

    subscriber: str
    _misuse: MisuseLog = attrs.field(factory=_misuse.scoped, init=False, repr=False)

    @contextlib.contextmanager
    def after_first_commit(self) -> Iterator[None]:
        """Watch the rest of a handler's call."""
        call = current_call.get()
        if call is not None:
            call.transaction.note_savepoint_commit()
        try:
            # From another thread, because a handler that waits for its own lock never returns.
            with watchdog().watching(_SLOW_SECONDS, self._warn_of_slow_handler):
                yield
        except Exception as error:
            if call is None:  # the scheduler reports this with the failure
                _misuse.always("commit-in-handler").warn(
                    "subscriber %r has failed; %s", self.subscriber, UNDONE_COMMIT
                )
            elif isinstance(error, RetryLater):
                self._warn(
                    "raised RetryLater after commit(). With allow_commit=True, that rolls back the "
                    "committed writes too"
                )
            raise

    def warn_of_old_snapshot(self) -> None:
        """Report that the isolation level could not be set."""
        self._warn(
            "may read stale data after commit(): allow_commit=True cannot set the isolation level, "
            "because a listener of the engine begins the transaction. Use "
            'create_engine(url, isolation_level="READ COMMITTED")'
        )

    def _warn_of_slow_handler(self) -> None:
        self._warn(
            f"is still running {_SLOW_SECONDS:g} s after commit(). With allow_commit=True, its "
            "transaction stays open until it returns, so other sessions do not see its writes, and "
            "wait for its locks"
        )

    def _warn(self, problem: str) -> None:
        report = self._misuse.once("commit-in-handler")
        report.warn("subscriber %r %s. %s", self.subscriber, problem, OWN_SESSION_ADVICE)
