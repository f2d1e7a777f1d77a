"""Detects consumer groups that share an inbox name, and moves history into a new namespace.

The first start with a namespace copies the rows of each subscriber name, which is slow for a large
table. If another group has used the name too, it copies the rows written until this group stopped.
If this group is not recorded as a user of the name, ``inbox.existing-rows`` must decide.

The originals stay under their old name, where the namespace's purge does not cover them. Groups
that use a custom ``IInbox`` class are not detected.
"""

import datetime as dt
import functools
import logging
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Self

import attrs
import sqlalchemy as sa

from pragmatic_ddd._misuse import MisuseLog
from pragmatic_ddd.application.background.deferral import deferrable
from pragmatic_ddd.application.background.periodic import PeriodicRunner, PeriodicTask
from pragmatic_ddd.application.diagnosis import Problem, warning
from pragmatic_ddd.application.inbox import CachedInbox, OnceSubscriber
from pragmatic_ddd.application.inbox.namespaces import stored_name
from pragmatic_ddd.errors import ConfigurationError, PragmaticError
from pragmatic_ddd_app.declarations.subscription import Subscription
from pragmatic_ddd_app.handlers.context import HandlerContext
from pragmatic_ddd_app.wiring.retention import COPY
from pragmatic_ddd_sqlalchemy import (
    SqlAlchemyInbox,
    SqlAlchemyOutboxStore,
    SqlAlchemyWatermarkInbox,
)
from pragmatic_ddd_sqlalchemy.inbox.group_records import (
    REFRESH_INTERVAL,
    GroupRecords,
    GroupSnapshot,
    NameUse,
)
from pragmatic_ddd_sqlalchemy.inbox.handler_transaction import HandlerTransactions

_logger = logging.getLogger(__name__)
_misuse = MisuseLog(__name__)

_SHUTDOWN_TIMEOUT = dt.timedelta(seconds=5)
# A stored format: see ADR 0040.
NO_GROUP = "(none)"  # recorded for a service that has a namespace, but no broker

Transaction = Callable[[Callable[[sa.Connection], None]], object]


@attrs.frozen(eq=False)
class InboxUse:
    """How this service uses one inbox or watermark table.

    Attributes:
        records: The table's records of consumer groups.
        namespace: The setting ``inbox.namespace``.
        existing_rows: The setting ``inbox.existing-rows``.
        begin: The session factory of a custom inbox; ``None`` for the application's database.
        event_types: The names of the events that each subscriber handles.
    """

    records: GroupRecords
    namespace: str | None
    existing_rows: str | None
    begin: Callable[[], Any] | None
    event_types: dict[str, set[str]] = attrs.field(factory=dict)

    def run(self, work: Callable[[sa.Connection], None], default: Transaction) -> None:
        """Run ``work`` on the table's database, using ``default`` for the application's."""
        if self.begin is None:
            default(work)
        else:
            HandlerTransactions(self.begin, self.records.table).run(work, lambda _: None)

    def problems(self, connection: sa.Connection) -> Iterator[Problem]:
        """Find names that another group uses, and rows that a namespace would leave behind."""
        snapshot = self.records.read(connection)
        for name, plain, stored in self._names():
            for rival in snapshot.rivals(stored):
                yield warning(
                    f"inbox subscriber {name!r} is also used by consumer group {rival!r} on this "
                    "database, so only one of the groups handles each event",
                    "set a different inbox.namespace in each service, unless that group was "
                    f"renamed to {snapshot.group!r}",
                )
            # The copy deletes the group's record for the plain name, until it is used again.
            is_plain_used = snapshot.last_running(plain) is not None
            if snapshot.has_left(plain) and is_plain_used is (self.namespace is not None):
                yield warning(
                    f"inbox subscriber {name!r} has run with and without inbox.namespace in "
                    f"group {snapshot.group!r}, so a redelivered event may be handled twice",
                    "stop the group's consumers, and start them all with the namespace",
                )
            if self.existing_rows is None and self._is_unclear(connection, snapshot, plain, stored):
                yield self._unclear(name)

    def refresh(self, connection: sa.Connection) -> None:
        """Record that this group is running."""
        self.records.refresh(connection, [stored for _, _, stored in self._names()])

    def copy_history(self, connection: sa.Connection) -> None:
        """Copy the rows that this group wrote before it had a namespace.

        Raises:
            ConfigurationError: There are rows of an unknown group, and no ``inbox.existing-rows``.
        """
        snapshot = self.records.read(connection)
        for name, plain, stored in self._names():
            if not self._is_unclear(connection, snapshot, plain, stored):
                is_copied = self.records.copy_history(connection, plain, stored.name)
            elif self.existing_rows is None:
                unclear = self._unclear(name)
                raise ConfigurationError([f"{unclear.problem}: {unclear.fix}"])
            else:
                is_wanted = self.existing_rows == COPY
                is_copied = is_wanted and self.records.adopt_history(connection, plain, stored)
            if is_copied:
                table = self.records.table.name
                _logger.info("%s: copied the rows of %r to %r", table, name, stored.name)

    def _is_unclear(
        self, connection: sa.Connection, snapshot: GroupSnapshot, plain: NameUse, stored: NameUse
    ) -> bool:
        """Return whether the namespace is new, and the owner of existing rows is unknown."""
        return (
            self.namespace is not None
            and snapshot.last_running(plain) is None
            and not snapshot.is_used(stored)
            and self.records.has_history(connection, plain.name)
            and not self.records.has_history(connection, stored.name)
        )

    def _unclear(self, name: str) -> Problem:
        return Problem(
            f"inbox subscriber {name!r} has rows outside the new inbox.namespace "
            f"{self.namespace!r}, and there is no record of whether this service wrote them",
            "if it did, stop its consumers and set inbox.existing-rows = copy; for a new service "
            "or subscriber, set inbox.existing-rows = ignore",
        )

    def _names(self) -> Iterator[tuple[str, NameUse, NameUse]]:
        """Yield each subscriber's name, and its use without and with the namespace."""
        for name, events in sorted(self.event_types.items()):
            yield name, NameUse(name, events), NameUse(stored_name(self.namespace, name), events)


def inbox_uses(
    subscriptions: Sequence[Subscription], context: HandlerContext, group: str | None
) -> list[InboxUse]:
    """Return the tables in which subscribers record events, if there is anything to check."""
    if group is None and context.namespace is None:
        return []
    uses: dict[tuple[sa.Table, int], InboxUse] = {}
    for subscription in subscriptions:
        name = subscription.name
        inbox = subscription.inbox
        if isinstance(subscription.handler, OnceSubscriber):
            name = subscription.handler.subscriber
            inbox = subscription.handler.inbox
        for table, begin in _tables_of(inbox, context):
            records = GroupRecords(table, group or NO_GROUP)
            new = InboxUse(records, context.namespace, context.existing_rows, begin)
            events = uses.setdefault((table, id(begin)), new).event_types.setdefault(name, set())
            events.update(event.event_type for event in subscription.event_types)
    return list(uses.values())


def _tables_of(
    inbox: object, context: HandlerContext
) -> Iterator[tuple[sa.Table, Callable[[], Any] | None]]:
    if inbox == "watermark":
        yield context.watermark_table, None
    if inbox in (True, "watermark"):
        yield context.inbox_table, None
    if isinstance(inbox, CachedInbox):
        yield from _tables_of(inbox.inbox, context)
    if isinstance(inbox, SqlAlchemyInbox | SqlAlchemyWatermarkInbox):
        yield inbox.table, inbox.begin
    if isinstance(inbox, SqlAlchemyWatermarkInbox):
        yield from _tables_of(inbox.unplaced, context)


@attrs.define(eq=False)
class InboxGroupMonitor:
    """Records that this group is running, and logs each problem once, around its consumers.

    Attributes:
        uses: The tables to record it in.
        store: Copies history, which can take long.
        limited_store: The same store, with a timeout on each call.
    """

    uses: Sequence[InboxUse]
    store: SqlAlchemyOutboxStore
    limited_store: SqlAlchemyOutboxStore
    _misuse: MisuseLog = attrs.field(factory=_misuse.scoped, init=False, repr=False)
    _tasks: dict[InboxUse, PeriodicTask] = attrs.field(init=False)
    _runner: PeriodicRunner = attrs.field(init=False)

    def __attrs_post_init__(self) -> None:
        self._tasks = {
            use: PeriodicTask(
                deferrable(functools.partial(self._refresh, use)),
                functools.partial(self._report_error, use),
                first_delay=REFRESH_INTERVAL,
            )
            for use in self.uses
        }
        # After the last refresh, all rows that this process has written are older than its record.
        tasks = list(self._tasks.values())
        self._runner = PeriodicRunner("inbox-groups", tasks, on_stop=self._refresh_all)

    def __enter__(self) -> Self:
        """Copy history into a new namespace. If that fails, the consumers must not start."""
        for use in self.uses:
            if use.namespace is not None:
                use.run(use.copy_history, self.store.update_inbox)
        self._refresh_all()
        if self.uses:
            self._runner.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._runner.shutdown(_SHUTDOWN_TIMEOUT)

    def _refresh_all(self) -> None:
        """Refresh at the start or the end, where it cannot be deferred."""
        for use, task in self._tasks.items():
            task.schedule(dt.timedelta())
            task.run_if_due(functools.partial(self._refresh, use))

    def _refresh(self, use: InboxUse) -> dt.timedelta:
        use.run(functools.partial(self._check, use), self.limited_store.update_inbox)
        return REFRESH_INTERVAL

    def _report_error(self, use: InboxUse, error: BaseException) -> dt.timedelta:
        if self._tasks[use].errors == 1:
            _logger.warning(
                "cannot check whether another consumer group uses the same inbox names: %s",
                error,
                exc_info=None if isinstance(error, PragmaticError) else error,
            )
        return REFRESH_INTERVAL

    def _check(self, use: InboxUse, connection: sa.Connection) -> None:
        for problem in use.problems(connection):
            self._misuse.once("shared-inbox-name").warn("%s", problem)
        use.refresh(connection)
