"""Lets the commits of a started application store its jobs, without passing a sender."""

import contextlib
import functools
import os
from collections.abc import Iterator, Sequence

import sqlalchemy as sa

from pragmatic_ddd import _test_run
from pragmatic_ddd._loggers import get_logger
from pragmatic_ddd.application.durable.scheduler import DeliveryScheduler
from pragmatic_ddd.application.metrics import record_metric
from pragmatic_ddd.errors import OutboxSchemaError, OutboxStoreError
from pragmatic_ddd.ports import OutboxMessage, PublishPath
from pragmatic_ddd_app.registry.durable import DurableSetup
from pragmatic_ddd_app.registry.job_subscribers import JobSubscribers
from pragmatic_ddd_app.wiring.format_record import check_migrated
from pragmatic_ddd_app.wiring.outbox import Wiring
from pragmatic_ddd_sqlalchemy import SqlAlchemyOutboxStore
from pragmatic_ddd_sqlalchemy.deliveries.job_insert import JobInsert, StoredJobs
from pragmatic_ddd_sqlalchemy.session.commit.writer import CommittedJobs
from pragmatic_ddd_sqlalchemy.store.destination import DestinationRow

_logger = get_logger(__name__)


class _RolledBackError(Exception):
    """Ends the transaction of a check that has passed."""


class JobStorage:
    """Implements ``IJobStorage`` for one start. Thread-safe."""

    def __init__(
        self,
        wiring: Wiring,
        setup: DurableSetup,
        jobs: JobSubscribers,
        scheduler: DeliveryScheduler,
    ) -> None:
        self._wiring = wiring
        self._group = setup.group
        self._jobs = jobs
        self._scheduler = scheduler
        self._declared = jobs.local_subscribers()
        self._insert = JobInsert(wiring.engine, wiring.store.table, setup.tables, setup.group)
        self._process_id = os.getpid()

    @contextlib.contextmanager
    def enabled(self) -> Iterator[None]:
        """Store jobs during a block, if this process may. Otherwise, they pass a sender."""
        # A test without a tester gets advice about the rows that it has left in the outbox.
        is_wanted = self._declared and not _test_run.takes_no_roles
        if is_wanted and self._has_plain_store() and self._may_insert():
            self._jobs.storage = self
        try:
            yield
        finally:
            self._jobs.storage = None

    def store(
        self, connection: sa.Connection, messages: Sequence[OutboxMessage], *, began_earlier: bool
    ) -> CommittedJobs | None:
        """See ``IJobSubscribers.store``."""
        # A forked child wakes no worker, and a trace shows each message's send.
        if self._process_id != os.getpid() or self._wiring.is_tracing():
            return None
        stored = self._insert.store(
            connection, messages, self._declared, began_earlier=began_earlier
        )
        if stored is None:
            return None
        return CommittedJobs(stored.messages, functools.partial(self._announce, stored))

    def _announce(self, stored: StoredJobs) -> None:
        self._wiring.notifier.request_blocks.note_commit()
        self._scheduler.announce(stored.subscribers, len(stored.messages))
        published = self._wiring.messaging.metrics.published
        for message in stored.messages:
            record_metric(published, message.event_type, PublishPath.EAGER)

    def _has_plain_store(self) -> bool:
        """A custom store expects to see each message in its own methods."""
        wiring = self._wiring
        is_custom = type(wiring.store) is not SqlAlchemyOutboxStore or wiring.overrides_mark_sent
        return wiring.sends and not is_custom and not wiring.store.has_single_connection

    def _may_insert(self) -> bool:
        try:
            # Without the record of the format, the first worker would take the jobs for old data.
            check_migrated(self._wiring, self._group)
            self._wiring.store.internals.limited_transactions.write(self._verify)
        except _RolledBackError:
            return True
        except (OutboxSchemaError, OutboxStoreError) as error:
            _logger.debug("this process leaves its jobs to a sender: %s", error)
        return False

    def _verify(self, connection: sa.Connection) -> None:
        recorded = DestinationRow(self._wiring.store.table).read(connection)
        if recorded is None or recorded.group == self._group:
            self._insert.verify(connection)
            raise _RolledBackError
