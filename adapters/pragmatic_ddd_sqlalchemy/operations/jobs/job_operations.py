"""The operator's view of jobs and events, on which the command line and the console are built."""

import datetime as dt
import functools
from collections.abc import Callable, Iterable, Mapping

import sqlalchemy as sa

from pragmatic_ddd._loggers import get_logger
from pragmatic_ddd._plain_text import short_repr
from pragmatic_ddd.application.inputs.arguments import (
    check_count,
    check_non_blank,
    check_type,
    checked_ids,
)
from pragmatic_ddd.application.logs.log_fields import message_fields
from pragmatic_ddd.domain.identifiers import uuid7_text
from pragmatic_ddd.errors import OutboxStoreError, SubscriptionError
from pragmatic_ddd.ports.outbox_message import OutboxEntry, OutboxMessage
from pragmatic_ddd_sqlalchemy.durable.rows import DeliveryMessage, delivered_message
from pragmatic_ddd_sqlalchemy.errors import is_missing_table_error, is_permission_error
from pragmatic_ddd_sqlalchemy.operations.filters import MessageFilter
from pragmatic_ddd_sqlalchemy.operations.jobs.cancel import DEFAULT_TIMEOUT, JobCancellation
from pragmatic_ddd_sqlalchemy.operations.jobs.cancel_report import CancelReport
from pragmatic_ddd_sqlalchemy.operations.jobs.fields import FieldFilter
from pragmatic_ddd_sqlalchemy.operations.jobs.names import DeclaredNames
from pragmatic_ddd_sqlalchemy.operations.jobs.outcomes import OutcomeReader
from pragmatic_ddd_sqlalchemy.operations.jobs.repetition import JobDeclarations, check_finished
from pragmatic_ddd_sqlalchemy.operations.jobs.search import FieldSearch
from pragmatic_ddd_sqlalchemy.operations.jobs.views import JobPage, JobView, Outcome
from pragmatic_ddd_sqlalchemy.operations.outbox_operations import (
    OutboxOperations,
    Progress,
    no_progress,
)
from pragmatic_ddd_sqlalchemy.operations.subscriber_operations import SubscriberOperations
from pragmatic_ddd_sqlalchemy.primitives.sql import as_rows, column_names
from pragmatic_ddd_sqlalchemy.rows import distinct_keys
from pragmatic_ddd_sqlalchemy.statements.table_access import has_tables, if_readable
from pragmatic_ddd_sqlalchemy.tables import ERASED
from pragmatic_ddd_sqlalchemy.timers.store import TimerRows, message_in
from pragmatic_ddd_sqlalchemy.transactions import StoreTransactions

_logger = get_logger(__name__)


_EVERYTHING = MessageFilter()
_LATER_JOBS = 50  # the newest of a key, in each table


class JobOperations:
    """Finds jobs and events at every stage, and cancels or repeats jobs. Thread-safe.

    The methods block, with an async engine too, and raise ``OutboxStoreError`` if the database
    fails. If the durable tables are missing or may not be read, it knows only the outbox. If that
    applies to the outbox, it can only find timers and deliveries by id.

    Args:
        subscribers: Provides the store, the tables and the consumer group.
        rows: Passed by an application, which shares its clock.
        declarations: Passed by an application. Without it, no job can run again.
        only_outbox: Whether to find and search without reading the durable tables.
    """

    def __init__(
        self,
        subscribers: SubscriberOperations,
        rows: TimerRows | None = None,
        declarations: JobDeclarations | None = None,
        *,
        only_outbox: bool = False,
    ) -> None:
        check_type("subscribers", subscribers, SubscriberOperations)
        self._subscribers = subscribers
        self._rows = rows or TimerRows(subscribers.tables, subscribers.store)
        self._declarations = declarations
        self._only_outbox = only_outbox
        self._names = DeclaredNames.of(() if declarations is None else declarations.event_classes)

    @property
    def _transactions(self) -> StoreTransactions:
        return self._subscribers._transactions  # noqa: SLF001  # a tester can replace them

    @property
    def _can_run_again(self) -> bool:
        """Whether it belongs to an application, which ``run_again`` needs."""
        return self._declarations is not None

    def _is_denied(self) -> bool:
        """Return whether the user may not read the durable tables. MySQL also hides them then."""
        tables = self._subscribers.tables

        def read(connection: sa.Connection) -> None:
            for table in (*tables.of_subscribers, tables.timers):
                connection.execute(sa.select(table.c[0]).where(sa.false())).all()

        try:
            self._transactions.read(read)
        except OutboxStoreError as error:
            return is_permission_error(error)
        return False

    def find(self, message_id: str) -> JobView | None:
        """Return a job or event, or ``None`` if it is unknown or purged.

        Pass the id that ``enqueue`` returned. For a job with ``after=`` or ``at=``, the
        ``event_id`` of the enqueued object is a different one.
        """
        check_type("message_id", message_id, str)

        def read(reader: OutcomeReader, connection: sa.Connection) -> JobView | None:
            view = reader.read(connection, distinct_keys([message_id])).get(message_id)
            return view and reader.explained(connection, view)

        return self._read(read)

    def find_all(self, message_ids: Iterable[str]) -> dict[str, JobView]:
        """Return the known jobs and events by id, with a few statements for every 500 ids."""
        ids = distinct_keys(checked_ids("message_ids", message_ids))
        return self._read(lambda reader, connection: reader.read(connection, ids)) if ids else {}

    def search(
        self,
        fields: Mapping[str, object],
        where: MessageFilter = _EVERYTHING,
        *,
        limit: int = 50,
        after: str | None = None,
    ) -> JobPage:
        """Return up to ``limit`` jobs and events whose payloads have all the given values.

        It reads the newest 250,000 rows each of the timers, the outbox and the unfinished
        deliveries. Pass the result's ``next_after`` as ``after`` to read older ones. It omits
        another service's events that are done or skipped; ``HistoryOperations.timeline`` has them.

        Args:
            fields: Values by field name, such as ``{"order_id": 4711}``. They are compared as text.
                A name may be a path, such as ``customer.id``. A list matches if any item does.
            where: Narrows the search by event name, aggregate and time of storing.
            limit: The page size.
            after: The ``next_after`` of the previous page.

        Raises:
            ValueError: ``where`` has another condition, or ``after`` is not a cursor.
        """
        check_type("where", where, MessageFilter)
        check_count("limit", limit)
        of_outbox = (where.statuses, where.sent_since, where.sent_until, where.only_unconfirmed)
        if where.error or any(of_outbox):
            raise ValueError(
                "a search by field can be narrowed only by event name, aggregate and time"
            )
        search = FieldSearch(
            transactions=self._transactions,
            timers=self._rows,
            group=self._subscribers.group,
            is_durable=self._read(_reads_durable_tables),
            fields=FieldFilter.of(fields),
            where=where,
        )
        views = self.find_all(search.run(limit, after)).values()
        return JobPage(
            jobs=tuple(sorted(views, key=lambda view: view.created_at, reverse=True)),
            next_after=search.next_after,
            stopped_early=search.stopped_early,
            unreadable=search.unreadable,
        )

    def _review_run_again(self, message_id: str) -> list[str]:
        """Return the subscribers that ``run_again`` would run, or raise as it does."""
        declarations, message = self._finished_job(message_id)
        job_class = type(declarations.job_in(message))

        def read(reader: OutcomeReader, connection: sa.Connection) -> list[tuple[str, str]]:
            found = reader.subscribers_of(connection, [job_class.event_type])
            return found.get(job_class.event_type, [])

        own = {name for _, name in self._read(read)}
        if not own:
            raise SubscriptionError(
                f"no subscriber is registered for {job_class.event_type}, so the job would "
                "be dropped: start a worker that declares one"
            )
        return sorted(own.union(declarations.subscribers_of(job_class)))

    def run_again(self, message_id: str, *, by: str, new_id: str | None = None) -> str:
        """Enqueue a copy of a done or cancelled job for all its subscribers, and return its id.

        The payload comes from the outbox or, without that row, from a cancelled delivery or timer.

        Args:
            message_id: The finished job.
            by: The operator who made the decision, for the log.
            new_id: The id of the copy, which is generated by default. If the outbox already has
                this id, ``OutboxStoreError`` is raised, so a repeated request adds no second copy.

        Raises:
            SubscriptionError: It is not a finished job, its payload is no longer stored, it has
                no subscriber, or with ``latest_only`` the copy would replace a later job.
            EventDeserializationError: The payload no longer fits the job's class.
        """
        check_non_blank("by", by)
        if new_id is not None:
            check_non_blank("new_id", new_id)
        self._review_run_again(message_id)
        declarations, message = self._finished_job(message_id)
        store = self._subscribers.store
        now = OutboxOperations(store).database_time()
        copy = declarations.copy_of(message, new_id or uuid7_text(), now)
        self._transactions.write(lambda connection: store.store_in(connection, [copy]))
        _logger.info(
            "%r enqueued job %r again as %s",
            by,
            message_id,
            copy.message_id,
            extra=message_fields(copy),
        )
        return copy.message_id

    def cancel(
        self,
        jobs: MessageFilter | Iterable[str],
        *,
        by: str,
        reason: str,
        subscriber: str | None = None,
        dry_run: bool = False,
        timeout: dt.timedelta = DEFAULT_TIMEOUT,
        on_progress: Progress = no_progress,
    ) -> CancelReport:
        """Drop scheduled, waiting, retrying and failed jobs, and report those that were not.

        It commits batch by batch, and leaves the jobs that are enqueued after it has started.

        If a job is cancelled for one subscriber, those that depend on it run without it.

        Args:
            jobs: Message ids, or a filter by name, key, error and time of storing. In an
                application, a name includes its aliases, and a filter without a name selects only
                the jobs that the application declares.
            by: The operator who made the decision. Stored in each row that is kept.
            reason: The reason. Stored likewise.
            subscriber: Cancels the jobs only for this subscriber.
            dry_run: Only selects. Pass the result's ``matched`` to cancel what was confirmed.
            timeout: How long to follow the jobs that processes held when their batch was reached.
            on_progress: Called after each batch, with the number of jobs that it cancelled.

        Raises:
            SubscriptionError: No subscriber has this name, or several groups have one.
            ValueError: The filter names a domain event, or has a condition on the outbox's status.
        """
        check_type("dry_run", dry_run, bool)
        cancellation = self._cancellation(subscriber)
        selection = cancellation.select(jobs)
        if dry_run:
            return selection
        return cancellation.run(by=by, reason=reason, timeout=timeout, on_progress=on_progress)

    def _cancellation(self, subscriber: str | None = None) -> JobCancellation:
        """Return the two steps of ``cancel``, between which a caller can ask for confirmation."""
        declared = None if self._declarations is None else self._names
        return JobCancellation(self._subscribers, subscriber, declared, self._rows)

    def _finished_job(self, message_id: str) -> tuple[JobDeclarations, OutboxMessage]:
        if self._declarations is None:
            fix = "use app.jobs"
            raise SubscriptionError(
                f"only the application can copy a job, because it has the serializer: {fix}"
            ).with_fix(fix, command_line="pass --app")
        view = self.find(message_id)
        if view is None:
            raise SubscriptionError(
                f"job {short_repr(message_id)} was not found; it may have been purged"
            )
        entry = self._subscribers.store.find(message_id)
        message = self._delivered_message(message_id) if entry is None else entry.message
        message = message or self._cancelled_message(message_id)
        if message is None or message.payload == ERASED.encode():
            check_finished(view)
            raise SubscriptionError(
                f"the payload of {message_id} is no longer stored: it was erased, or the job is "
                "done and its outbox row was purged or belongs to another service"
            )
        job = self._declarations.job_in(message)  # first, since waiting would not help
        check_finished(view)
        if view.key is not None and self._declarations.is_latest_only(type(job), message):
            self._check_latest(view, message, entry)
        return self._declarations, message

    def _delivered_message(self, message_id: str) -> OutboxMessage | None:
        """Return the message of a delivery that is neither done nor erased, if there is one."""
        columns = self._subscribers.tables.deliveries.c
        query = sa.select(*columns[column_names(DeliveryMessage)]).where(
            columns.message_id == message_id,
            columns.consumer_group == self._subscribers.group,
            columns.payload.is_not(None),
        )
        rows = self._transactions.read(
            lambda connection: as_rows(DeliveryMessage, connection.execute(query))
        )
        return delivered_message(rows[0]) if rows else None

    def _cancelled_message(self, message_id: str) -> OutboxMessage | None:
        timers = self._rows
        rows = self._transactions.read(
            lambda connection: timers.cancellations.find(connection, timers.outbox, [message_id])
        )
        return message_in(rows[0]) if rows and rows[0]["payload"] is not None else None

    def _later_deliveries(self, message_id: str) -> list[str]:
        """Return the ids of the messages that follow one in the queues of its subscribers."""
        later = self._subscribers.tables.deliveries
        own = later.alias("own")
        query = sa.select(later.c.message_id).where(
            own.c.message_id == message_id,
            later.c.queue_key == own.c.queue_key,
            later.c.id + 0 > own.c.id,  # "+ 0" keeps the planner from scanning the primary key
        )
        query = query.order_by((later.c.id + 0).desc()).limit(_LATER_JOBS)
        return self._transactions.read(lambda connection: list(connection.scalars(query)))

    def _check_latest(
        self, view: JobView, message: OutboxMessage, entry: OutboxEntry | None
    ) -> None:
        """The copy would supersede a later job that is waiting, or undo one that has run."""
        of_key = MessageFilter(
            aggregate_type=message.aggregate_type,
            aggregate_id=message.aggregate_id,
            since=view.created_at if view.is_cancelled_timer else None,  # it never had a row id
        )
        outbox = OutboxOperations(self._subscribers.store)
        newest = outbox.search(of_key, limit=_LATER_JOBS, newest_first=True).entries
        # The purge deletes the oldest rows first, and may have deleted those of later jobs too.
        own_id = 0 if entry is None else entry.id
        later_ids = [other.message.message_id for other in newest if other.id > own_id]
        if entry is None:
            later_ids += self._later_deliveries(message.message_id)
        for later in self.find_all(later_ids).values():
            if later.outcome is not Outcome.CANCELLED:
                raise SubscriptionError(
                    f"job {message.message_id} is a cron tick or has latest_only, so a copy would "
                    f"replace the later job {later.message_id} with its key: run that one again"
                )

    def _read[T](self, work: Callable[[OutcomeReader, sa.Connection], T]) -> T:
        tables = self._subscribers.tables
        outbox = self._subscribers.store.table

        def read(connection: sa.Connection, *, has_outbox: bool, is_permitted: bool) -> T:
            needed = [*tables.of_subscribers, tables.timers]
            is_durable = is_permitted and not self._only_outbox and has_tables(needed, connection)
            reader = OutcomeReader(
                timers=self._rows,
                group=self._subscribers.group,
                is_durable=is_durable,
                has_outbox=has_outbox or not is_durable,  # with neither, report the outbox's error
                names=self._names,
            )
            return work(reader, connection)

        try:
            return self._transactions.read(
                functools.partial(read, has_outbox=True, is_permitted=True)
            )
        except OutboxStoreError as error:
            if not (is_permission_error(error) or is_missing_table_error(error, outbox)):
                raise
        # Either the durable tables are another service's, or this is a consumer without an outbox.
        has_outbox = self._transactions.read(functools.partial(if_readable, outbox)) is not None
        return self._transactions.read(
            functools.partial(read, has_outbox=has_outbox, is_permitted=not has_outbox)
        )


def _reads_durable_tables(reader: OutcomeReader, connection: sa.Connection) -> bool:
    """Look up an id that does not exist, which needs the same privileges as a search."""
    reader.read(connection, [""])
    return reader.is_durable
