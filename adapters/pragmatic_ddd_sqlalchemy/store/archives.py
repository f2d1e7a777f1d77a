"""Finds the archive that other processes use for an outbox, for a store that was given none.

Nothing records which outbox an archive belongs to, so this reads the catalog of the outbox's
schema. Both kinds of table are recognized by the indexes that are named after them. A renamed
archive keeps its old index names, so renaming it is how an operator stops archiving.
"""

import math
import time

import attrs
import sqlalchemy as sa
from sqlalchemy.exc import DBAPIError

from pragmatic_ddd._misuse import MisuseLog
from pragmatic_ddd_sqlalchemy.errors import is_denied
from pragmatic_ddd_sqlalchemy.store.sibling_tables import outbox_names, schema_indexes
from pragmatic_ddd_sqlalchemy.tables import outbox_archive_table, outbox_message

_misuse = MisuseLog(__name__)

ARCHIVE_ADVICE = (
    "pass archive=True to Application, or archive= to a custom store; to stop archiving, remove "
    "that argument from every process, and then rename the archive table, or drop it to delete "
    "the archived events"
)

_DEFAULT_ARCHIVE = "outbox_archive"
_SAMPLED_ROWS = 1000
_RECHECK_SECONDS = 10.0
_LOG_EVERY_SECONDS = 3600.0


def find_archive(outbox: sa.Table, connection: sa.Connection) -> sa.Table | None:
    """Return the table in the outbox's schema that appears to be its archive, if there is one.

    That is ``<outbox>_archive``, or any archive if the schema has only one outbox. Otherwise it is
    one that shares an aggregate type with the outbox's oldest rows. An empty or unreadable
    ``outbox_archive`` is assumed to belong to ``outbox_message``.
    """
    indexes = schema_indexes(outbox, connection)
    # An outbox with the index by aggregate has both of an archive's index names.
    outboxes = outbox_names(indexes) | {outbox.name}
    archives = {
        table: outbox_archive_table(sa.MetaData(), table, outbox.schema)
        for table in sorted({table for table, _ in indexes} - outboxes)
        if table == _DEFAULT_ARCHIVE
        or {(table, f"{table}_aggregate"), (table, f"{table}_ended")} <= indexes
    }
    if (named_after_outbox := archives.get(f"{outbox.name}_archive")) is not None:
        return named_after_outbox
    if outboxes == {outbox.name}:
        return next(iter(archives.values()), None)
    for archive in archives.values():
        is_own = _holds_own_aggregates(archive, outbox, connection)
        if is_own is None:
            is_own = (outbox.name, archive.name) == (outbox_message.name, _DEFAULT_ARCHIVE)
        if is_own:
            return archive
    return None


def describe_unused(archive: sa.Table, outbox: sa.Table) -> str:
    """Say why a process does not purge."""
    return (
        f"{outbox.fullname} has the archive {archive.fullname}, which this process is not "
        "configured to use, so it purges nothing"
    )


@attrs.define(eq=False)
class ArchiveGuard:
    """Keeps a store without an archive from deleting rows that other processes would archive."""

    outbox: sa.Table
    _allowed_until: float = attrs.field(default=-math.inf, init=False)
    _misuse: MisuseLog = attrs.field(factory=_misuse.scoped, init=False, repr=False)

    def allows_delete(self, connection: sa.Connection, *, is_full_batch: bool) -> bool:
        """Return whether a batch may be deleted, and log the reason if not."""
        now = time.monotonic()
        if is_full_batch and now < self._allowed_until:  # the catalog can be slow to read
            return True
        archive = find_archive(self.outbox, connection)
        if archive is None:
            self._allowed_until = now + _RECHECK_SECONDS
        else:
            report = self._misuse.once("unused-archive", self.outbox, every=_LOG_EVERY_SECONDS)
            report.warn("%s: %s", describe_unused(archive, self.outbox), ARCHIVE_ADVICE)
        return archive is None


def _holds_own_aggregates(
    archive: sa.Table, outbox: sa.Table, connection: sa.Connection
) -> bool | None:
    """Return whether both tables share an aggregate type; ``None`` if empty or unreadable."""
    oldest = sa.select(outbox.c.aggregate_type).order_by(outbox.c.id).limit(_SAMPLED_ROWS)
    # Every service's recurring events have the same aggregate type.
    is_built_in = outbox.c.aggregate_type.startswith("pragmatic-ddd.")
    own_types = set(connection.scalars(oldest.where(~is_built_in)))
    any_row = sa.select(archive.c.id).limit(1)
    own_row = any_row.where(archive.c.aggregate_type.in_(own_types))
    try:
        with connection.begin_nested():
            if not own_types or connection.scalar(any_row) is None:
                return None
            return connection.scalar(own_row) is not None
    except DBAPIError as error:
        if not is_denied(error):  # a relay needs only INSERT on its archive
            raise
        return None
