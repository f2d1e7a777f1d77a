"""Opens a consumer's cursors at the stored positions, and keeps them in step with the database.

Its thread does all the work, so that a source never waits for the database while it must keep its
partitions. The positions of stored events are written with their deliveries instead.
"""

import contextlib
import datetime as dt
import functools
import logging
import threading
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence

import attrs
import sqlalchemy as sa

from pragmatic_ddd._loggers import get_logger
from pragmatic_ddd.application.background.periodic import PeriodicRunner, PeriodicTask, Reminder
from pragmatic_ddd.application.events.positions import GroupPositions
from pragmatic_ddd.application.events.topic_log import Gap
from pragmatic_ddd.application.health import ComponentHealth
from pragmatic_ddd.application.logs.permanent_failures import failure_level
from pragmatic_ddd.errors import ConfigurationError, InfrastructureError, OutboxStoreError
from pragmatic_ddd.ports.consumer import ReceivedEvent
from pragmatic_ddd.ports.positions import Checkpoint, Cursor, Position, Start
from pragmatic_ddd_app.positions.first_positions import chosen_positions, first_positions
from pragmatic_ddd_app.positions.gap_messages import skip_gap, stopped_topic, with_time
from pragmatic_ddd_app.positions.readers import starts_in_retired
from pragmatic_ddd_sqlalchemy.deliveries.positions import (
    PositionChangedError,
    PositionRows,
    Reader,
    StoredPosition,
    gaps_in,
)
from pragmatic_ddd_sqlalchemy.deliveries.transactions import ITransactions
from pragmatic_ddd_sqlalchemy.errors import is_unique_violation

_logger = get_logger(__name__)

CHECK_INTERVAL = dt.timedelta(seconds=5)
RETRY_INTERVAL = dt.timedelta(seconds=1)

_SHUTDOWN_TIMEOUT = dt.timedelta(seconds=10)

_Partitions = Mapping[str, StoredPosition]


class PositionKeeper:
    """Implements ``ICursors`` for one start.

    Args:
        rows: The group's positions in the database.
        transactions: Runs the statements.
        broker: The group's positions on the broker.
        starts: The consumed topics, each with its subscribers' ``start``.
        readers: The subscribers of these topics.
    """

    def __init__(
        self,
        rows: PositionRows,
        transactions: ITransactions,
        broker: GroupPositions,
        starts: Mapping[str, Start | None],
        readers: Mapping[str, Collection[Reader]],
    ) -> None:
        self._rows = rows
        self._transactions = transactions
        self._broker = broker
        self._starts = starts
        self._readers = readers
        self._cursors: set[Cursor] = set()
        self._problems: dict[str, str] = {}  # why a topic is not read
        self._reminders: dict[str, Reminder] = defaultdict(Reminder)
        self._database_reminder = Reminder()
        self._is_stopping = threading.Event()
        self._task = PeriodicTask(self._check, self._report_failure)
        self._runner = PeriodicRunner(f"positions of {rows.group}", [self._task])

    def record_starts(self) -> None:
        """Record the positions in new topics. If the broker fails, the thread does that later.

        Raises:
            ConfigurationError: A topic's start needs a choice. Nothing was recorded.
        """
        stored = self._read()
        found = {}
        try:
            for topic in sorted(self._starts.keys() - stored.keys()):
                found[topic] = self._first_positions(topic)
        except InfrastructureError as error:
            _logger.debug("cannot record the positions yet: %s", error)
        for topic, positions in found.items():
            self._add_topic(topic, positions)
        for topic in self._starts:
            if topic in stored:
                self._add_readers(topic)
                self._stop_at_gaps(topic, stored[topic], ())
            elif topic not in found:
                self._problems[topic] = _unavailable(topic)

    def start(self) -> None:
        """Start the thread."""
        self._runner.start()

    def shutdown(self) -> None:
        """Stop the thread, and store the last positions. Call it once the consumer has stopped."""
        self._is_stopping.set()
        self._runner.shutdown(_SHUTDOWN_TIMEOUT)
        if self._task.errors:  # the database would delay the shutdown
            return
        try:
            self._save(self._cursors.copy())
        except OutboxStoreError as error:
            _logger.info("the last ignored messages will be read again: %s", error)

    def request(self, topic: str, partition: str) -> Cursor:
        """See ``ICursors``."""
        cursor = Cursor(topic, partition, self._wake)
        self._cursors.add(cursor)
        self._wake()
        return cursor

    def check_health(self) -> ComponentHealth:
        """Return whether every topic can be read."""
        if not self._runner.is_alive:
            return ComponentHealth.not_live("the thread that loads the positions has stopped")
        if self._task.errors:
            return ComponentHealth.not_ready("the positions cannot be read from the database")
        if problems := self._problems.copy():
            return ComponentHealth.not_ready(". ".join(problems.values()))
        return ComponentHealth.ready()

    def _wake(self) -> None:
        self._runner.wake(self._task)

    def _check(self) -> dt.timedelta:
        cursors = self._cursors.copy()
        try:
            # A closed cursor no longer moves, so it can be dropped once it is saved.
            closed = {cursor for cursor in cursors if cursor.is_closed}
            self._save(cursors)
            self._cursors -= closed
            self._check_topics(cursors - closed)
        finally:
            for cursor in cursors:
                cursor.checked.set()
        self._database_reminder.reset()
        return RETRY_INTERVAL if self._problems else CHECK_INTERVAL

    def _save(self, cursors: Collection[Cursor]) -> None:
        """Store the positions that have passed only messages without a delivery."""
        for cursor in cursors:
            checkpoints = [Checkpoint(cursor, cursor.position)]
            if cursor.position.offset > cursor.stored_offset:
                with contextlib.suppress(PositionChangedError):
                    advance = functools.partial(self._rows.advance, checkpoints=checkpoints)
                    self._transactions.write(advance)
                    self._rows.note_stored(checkpoints)

    def _check_topics(self, cursors: Collection[Cursor]) -> None:
        # Noted before the read, because deliveries advance both the rows and the cursors.
        known_offsets = {cursor: cursor.stored_offset for cursor in cursors if cursor.is_open}
        stored = self._read()
        for cursor, offset in known_offsets.items():
            row = stored.get(cursor.topic, {}).get(cursor.partition)
            if row is None or row.epoch != cursor.epoch or row.position.offset < offset:
                cursor.close()
        for topic in sorted(
            {*self._starts, *self._problems, *(cursor.topic for cursor in cursors)}
        ):
            if self._is_stopping.is_set():
                return
            of_topic = [cursor for cursor in cursors if cursor.topic == topic]
            try:
                self._check_topic(topic, stored.get(topic), of_topic)
            except ConfigurationError as error:
                self._report(topic, str(error), logging.ERROR, str(error))
            except OutboxStoreError:
                raise
            except InfrastructureError as error:
                problem = _unavailable(topic)
                self._report(topic, problem, logging.WARNING, f"{problem}; retrying: {error}")

    def _check_topic(
        self, topic: str, partitions: _Partitions | None, cursors: Sequence[Cursor]
    ) -> None:
        if partitions is None:
            self._add_topic(topic, self._first_positions(topic))
            partitions = self._read().get(topic, {})
        if self._stop_at_gaps(topic, partitions, cursors):
            return
        pending = [cursor for cursor in cursors if not (cursor.is_open or cursor.is_closed)]
        if pending:
            names = {cursor.partition for cursor in pending}
            partitions = self._with_rows_for(names, topic, partitions)
            with self._broker.open(topic) as log:
                offline = names & log.offline_partitions()
                checked = (names - offline) & partitions.keys()
                gaps = log.gaps({name: partitions[name].position for name in checked})
            if self._stop_at_gaps(topic, self._with_gaps(topic, partitions, gaps), cursors):
                return
            for cursor in pending:
                if cursor.partition in checked:
                    row = partitions[cursor.partition]
                    cursor.open(row.position, row.epoch)
            if unchecked := sorted(names - checked):
                raise InfrastructureError(f"partitions are unavailable: {', '.join(unchecked)}")
        if self._problems.pop(topic, None):
            self._reminders.pop(topic, None)
            _logger.info("group %s reads topic %s", self._rows.group, topic)

    def _with_rows_for(
        self, names: Collection[str], topic: str, partitions: _Partitions
    ) -> _Partitions:
        """Return the topic's rows, after adding those of new partitions, which are all unread."""
        missing = sorted(set(names) - partitions.keys())
        for name in missing:
            self._insert(self._rows.add, topic, {name: Position(0)})
        return self._read().get(topic, {}) if missing else partitions

    def _with_gaps(
        self, topic: str, partitions: _Partitions, gaps: Mapping[str, Gap]
    ) -> _Partitions:
        """Record gaps, and return the topic's rows with them."""
        with_gaps = {}
        for name in sorted(gaps):
            row = partitions[name]
            reason = with_time(gaps[name].reason, row.position)
            with_gaps[name] = attrs.evolve(row, gap=reason)
            self._transactions.write(
                functools.partial(
                    self._rows.record_gap,
                    topic=topic,
                    partition=name,
                    epoch=row.epoch,
                    reason=reason,
                )
            )
        return {**partitions, **with_gaps}

    def _stop_at_gaps(self, topic: str, partitions: _Partitions, cursors: Sequence[Cursor]) -> bool:
        if not (reasons := gaps_in(partitions)):
            return False
        for cursor in cursors:
            if cursor.is_open:
                cursor.close()
        problem = f"{stopped_topic(topic, reasons)}; {skip_gap(topic)}"
        self._report(topic, problem, logging.ERROR, problem)
        return True

    def _first_positions(self, topic: str) -> dict[str, Position]:
        # An adapter can add a topic of its own, such as that of delayed copies.
        start = self._starts.get(topic, "earliest")
        retired = self._transactions.read(self._rows.retired)
        restarts = starts_in_retired(retired, self._starts, self._readers)
        try:
            with self._broker.open(topic) as log:
                if topic in restarts:
                    return chosen_positions(log, topic, restarts[topic])
                return first_positions(log, topic, start)
        except ConfigurationError:
            # Another process may have just recorded the start, while the topic was still empty.
            if topic not in self._read():
                raise
            return {}

    def _add_topic(self, topic: str, positions: Mapping[str, Position]) -> None:
        add = functools.partial(self._rows.add_topic, readers=self._readers.get(topic, ()))
        self._insert(add, topic, positions)
        self._add_readers(topic)  # in case a process with other subscribers was first

    def _add_readers(self, topic: str) -> None:
        if readers := self._readers.get(topic):
            add = functools.partial(self._rows.add_readers, topic=topic, readers=readers)
            self._transactions.write(add)

    def _insert(
        self,
        add: Callable[[sa.Connection, str, Mapping[str, Position]], None],
        topic: str,
        positions: Mapping[str, Position],
    ) -> None:
        try:
            self._transactions.write(lambda connection: add(connection, topic, positions))
        except OutboxStoreError as error:
            if not is_unique_violation(error.__cause__):  # otherwise, another process was first
                raise

    def _read(self) -> dict[str, dict[str, StoredPosition]]:
        return self._transactions.read(self._rows.read)

    def _report(self, topic: str, problem: str, level: int, message: str) -> None:
        """Make the consumer not ready, and log a problem when it begins and then once a minute."""
        if self._problems.get(topic) != problem:
            self._reminders[topic].reset()
        self._problems[topic] = problem
        if self._reminders[topic].take():
            _logger.log(level, "group %s: %s", self._rows.group, message)

    def _report_failure(self, error: BaseException) -> dt.timedelta:
        if self._database_reminder.take():
            _logger.log(
                failure_level(error),
                "cannot check the positions of group %s; retrying: %s",
                self._rows.group,
                error,
                exc_info=None if isinstance(error, OutboxStoreError) else error,
            )
        return RETRY_INTERVAL


def submit_if_current(
    submit: Callable[[Sequence[ReceivedEvent]], Collection[str]], events: Sequence[ReceivedEvent]
) -> Collection[str]:
    """Store events, except those of closed cursors, which are read again from the stored position.

    Returns:
        The names that have a subscriber, or whose events were not offered to any.
    """
    discarded: set[str] = set()
    while True:
        current = []
        for event in events:
            if event.checkpoint is not None and event.checkpoint.cursor.is_closed:
                discarded.add(event.message.event_type)
            else:
                current.append(event)
        with contextlib.suppress(PositionChangedError):  # which has closed another cursor
            return discarded.union(submit(current) if current else ())


def _unavailable(topic: str) -> str:
    return f"the position in topic {topic} cannot be checked with the broker"
