"""An application's retention options: the outbox archive and the background purge of the inbox."""

import datetime as dt
import logging
import time
from typing import Self

import attrs
import sqlalchemy as sa
from attrs import validators

from pragmatic_ddd.application.arguments import check_type, of_type, one_of
from pragmatic_ddd.application.configuration import bind
from pragmatic_ddd.application.inbox.namespaces import check_namespace
from pragmatic_ddd.application.threads import JoinableThread, WakeUp
from pragmatic_ddd.errors import ConfigurationError, PragmaticError
from pragmatic_ddd.ports import IConfigurationSource
from pragmatic_ddd_sqlalchemy import SqlAlchemyOutboxStore, outbox_archive_table

_logger = logging.getLogger(__name__)

COPY, IGNORE = "copy", "ignore"

_BATCH_SIZE = 1000
_INTERVAL_SECONDS = 60.0
_SHUTDOWN_SECONDS = 10.0


def archive_for(metadata: sa.MetaData, *, is_wanted: bool, has_store: bool) -> sa.Table | None:
    """Define the archive table if the application's ``archive`` argument asks for it."""
    check_type("archive", is_wanted, bool)
    if is_wanted and has_store:
        problem = (
            "pass either archive or store: a custom store takes its own archive, as in "
            "SqlAlchemyOutboxStore(..., archive=outbox_archive_table(metadata))"
        )
        raise ConfigurationError([problem])
    return outbox_archive_table(metadata) if is_wanted else None


@attrs.frozen(kw_only=True)
class InboxConfig:
    """The ``inbox.*`` settings.

    Attributes:
        retention: How long inbox rows are kept. The default is forever, because only the user
            knows how late an event can be redelivered.
        namespace: Separates this service's inbox rows from those of other services in the database.
        existing_rows: Whether a new namespace should ``copy`` or ``ignore`` the rows of its
            subscriber names, if it is unknown which service wrote them.
    """

    retention: dt.timedelta | None = attrs.field(
        default=None,
        validator=validators.optional(
            [
                of_type(dt.timedelta),
                validators.gt(dt.timedelta()),
                validators.le(dt.timedelta(days=36_500)),
            ]
        ),
    )
    namespace: str | None = attrs.field(
        default=None, validator=validators.optional(lambda _, __, it: check_namespace(it))
    )
    existing_rows: str | None = attrs.field(
        default=None, validator=validators.optional(one_of((COPY, IGNORE)))
    )

    @classmethod
    def bind(cls, source: IConfigurationSource) -> Self:
        """Read the settings, or raise ``ConfigurationError``."""
        return bind(cls, source, prefix="inbox")


@attrs.define(eq=False)
class InboxPurge:
    """Deletes old inbox rows in a background thread, which works at most half of the time."""

    store: SqlAlchemyOutboxStore
    table: sa.Table
    retention: dt.timedelta
    namespace: str | None = None
    _stop: WakeUp = attrs.field(factory=WakeUp, init=False)
    _thread: JoinableThread | None = attrs.field(default=None, init=False)

    def start(self) -> None:
        """Purge now, and then once a minute."""
        self._thread = JoinableThread("inbox-purge", self._run)
        self._thread.start()

    def shutdown(self) -> None:
        """Stop after the current batch. Idempotent."""
        self._stop.notify()
        if self._thread is not None:
            self._thread.join(_SHUTDOWN_SECONDS)

    def _run(self) -> None:
        while not self._stop.sleep(self._purge_one_batch()):
            pass

    def _purge_one_batch(self) -> float:
        """Return the seconds until the next batch."""
        started = time.monotonic()
        try:
            deleted = self.store.purge_inbox(
                self.table,
                older_than=self.retention,
                batch_size=_BATCH_SIZE,
                namespace=self.namespace,
            )
        except Exception as error:  # the thread's outermost frame
            is_known = isinstance(error, PragmaticError)
            _logger.warning(
                "purging the inbox failed and will be retried: %s", error, exc_info=not is_known
            )
            return _INTERVAL_SECONDS
        return time.monotonic() - started if deleted >= _BATCH_SIZE else _INTERVAL_SECONDS
