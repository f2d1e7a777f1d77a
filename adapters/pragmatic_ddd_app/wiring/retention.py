"""An application's retention options: the outbox archive and the background purge of the inbox."""

import datetime as dt
import logging
from typing import Self

import attrs
import sqlalchemy as sa
from attrs import validators

from pragmatic_ddd.application.background.deferral import deferrable
from pragmatic_ddd.application.background.periodic import (
    PURGE_INTERVAL,
    PeriodicRunner,
    PeriodicTask,
    Purge,
)
from pragmatic_ddd.application.configuration import bind
from pragmatic_ddd.application.inbox.namespaces import check_namespace
from pragmatic_ddd.application.inputs.arguments import check_type, of_type, one_of
from pragmatic_ddd.application.logs.permanent_failures import failure_level
from pragmatic_ddd.errors import ConfigurationError, PragmaticError
from pragmatic_ddd.ports import IConfigurationSource
from pragmatic_ddd_sqlalchemy import SqlAlchemyOutboxStore, outbox_archive_table

_logger = logging.getLogger(__name__)

COPY = "copy"
IGNORE = "ignore"

_SHUTDOWN_TIMEOUT = dt.timedelta(seconds=10)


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

    Only ``Application`` reads them. They apply to subscribers with ``inbox=True``.

    Attributes:
        retention: How long inbox rows are kept. The default is forever, because only the user
            knows how late an event can be redelivered.
        namespace: Separates this service's inbox rows from those of other services in the database.
            It has 1 to 64 ASCII letters, digits, dots, underscores or hyphens.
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
        default=None, validator=validators.optional(lambda _, __, value: check_namespace(value))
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
    purge: Purge = attrs.field(init=False)
    _runner: PeriodicRunner = attrs.field(init=False)

    def __attrs_post_init__(self) -> None:
        self.purge = Purge(self._delete_batch)
        task = PeriodicTask(deferrable(self.purge.step), self._report_error)
        self._runner = PeriodicRunner("inbox-purge", [task])

    def start(self) -> None:
        """Purge now, and then once a minute."""
        self._runner.start()

    def shutdown(self) -> None:
        """Stop after the current batch. Idempotent."""
        self._runner.shutdown(_SHUTDOWN_TIMEOUT)

    def _delete_batch(self, size: int) -> int:
        return self.store.purge_inbox(
            self.table, older_than=self.retention, batch_size=size, namespace=self.namespace
        )

    def _report_error(self, error: BaseException) -> dt.timedelta:
        _logger.log(
            failure_level(error),
            "purging the inbox failed and will be retried: %s",
            error,
            exc_info=None if isinstance(error, PragmaticError) else error,
        )
        return PURGE_INTERVAL
