"""Remembers an engine's latest database outage, which can make a lease expire without a crash."""

import contextlib
import math
from collections.abc import Iterator
from time import monotonic
from weakref import WeakKeyDictionary

import attrs
import sqlalchemy as sa
from sqlalchemy.engine import ExceptionContext

from pragmatic_ddd.errors import OutboxStoreError
from pragmatic_ddd_sqlalchemy.errors import is_commit_outcome_unknown, is_conflict
from pragmatic_ddd_sqlalchemy.instrumentation.listeners import add_listener


@attrs.define(eq=False)
class Outages:
    """When this process last failed to commit, or to claim or update outbox rows. Thread-safe.

    Other failures are ignored. A statement that fails in every process, such as a slow purge, would
    otherwise keep a poison message from ever using up its attempts.
    """

    _failed_at: float = attrs.field(default=-math.inf, init=False)

    def occurred_within(self, seconds: float) -> bool:
        """Return whether there was a failure in the last ``seconds``."""
        return monotonic() - self._failed_at < seconds

    @contextlib.contextmanager
    def watching(self) -> Iterator[None]:
        """Record an outage if the block fails because the database is unavailable."""
        try:
            yield
        except OutboxStoreError as error:
            if error.retryable and not is_conflict(error.__cause__ or error):
                self._failed_at = monotonic()
            raise

    def on_error(self, context: ExceptionContext) -> None:
        """Record a lost COMMIT, after which rows may be claimed on insert but never announced."""
        error = context.sqlalchemy_exception or context.original_exception
        if context.connection is not None and is_commit_outcome_unknown(error):
            self._failed_at = monotonic()


_by_dialect: WeakKeyDictionary[sa.Dialect, Outages] = WeakKeyDictionary()


def outages_of(engine: sa.Engine) -> Outages:
    """Return the record that all stores and views of an engine share."""
    if engine.dialect not in _by_dialect:
        outages = _by_dialect[engine.dialect] = Outages()
        add_listener(engine, "handle_error", outages.on_error)
    return _by_dialect[engine.dialect]
