"""The checks of ``doctor`` on a consumer's positions. They create nothing on the broker."""

import contextlib
import datetime as dt
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence

import attrs
import sqlalchemy as sa

from pragmatic_ddd.application.diagnosis import Note, Problem, running_error
from pragmatic_ddd.application.events.positions import (
    GroupPositions,
    positions_of,
    stored_positions_of,
)
from pragmatic_ddd.application.logs.log_lines import describe_error
from pragmatic_ddd.errors import InfrastructureError, OutboxStoreError
from pragmatic_ddd.ports import ConsumerLag
from pragmatic_ddd_app.display import without_passwords
from pragmatic_ddd_app.positions import keeper
from pragmatic_ddd_app.positions.current import current_positions
from pragmatic_ddd_app.positions.first_positions import choose_start, undecided_start
from pragmatic_ddd_app.positions.gap_messages import skip_gap, stopped_topic, with_time
from pragmatic_ddd_app.positions.readers import starts_in_retired, topic_readers
from pragmatic_ddd_app.positions.setup import SKIPPING_SETTING_FIX, unused_setting
from pragmatic_ddd_app.registry.subscriptions import Subscriptions
from pragmatic_ddd_app.registry.topic_starts import topic_starts
from pragmatic_ddd_sqlalchemy.deliveries.positions import PositionRows, StoredPosition, gaps_in
from pragmatic_ddd_sqlalchemy.operations.doctor.checks import DatabaseChecks
from pragmatic_ddd_sqlalchemy.operations.doctor.server_checks import CheckSkippedError
from pragmatic_ddd_sqlalchemy.statements.table_access import has_tables

_SAVE_MARGIN = dt.timedelta(seconds=1)
_READ_ON = (
    "start a worker, which continues with the messages that the broker still has. Only the topic's "
    "publisher can send the missing events again"
)

_Stored = Mapping[str, Mapping[str, StoredPosition]]


class PositionChecks:
    """Checks the topics that the subscribers consume, also before their table exists."""

    def __init__(
        self, manager: object, subscriptions: Subscriptions, database: DatabaseChecks
    ) -> None:
        self._manager = manager
        self._subscriptions = subscriptions
        self._database = database
        self._rows = PositionRows(subscriptions.durable.tables, subscriptions.durable.group)

    def setting_problems(self) -> Iterator[Problem]:
        """Find a setting of the broker that the start rejects."""
        broker = stored_positions_of(self._manager)
        if broker is not None and self._subscriptions.receives and broker.skipping_setting:
            yield Problem(unused_setting(broker.skipping_setting), SKIPPING_SETTING_FIX)

    def start_problems(self) -> Iterator[Problem]:
        """Find the topics in which the start would fail, because it needs a ``start`` argument."""
        broker = stored_positions_of(self._manager)
        if broker is None or not self._subscriptions.receives:
            return
        starts = topic_starts(self._subscriptions.declared, self._subscriptions.topics_of)
        readers = topic_readers(self._subscriptions)
        for topic in sorted(topic for topic, start in starts.items() if start is None):
            try:
                restarts = starts_in_retired(self._read(self._rows.retired), starts, readers)
                if topic in self._stored() or restarts.get(topic):
                    continue
                if _is_new_with_messages(broker, topic, is_retired=topic in restarts):
                    yield Problem(undecided_start(topic), choose_start(topic))
            except Exception as error:  # noqa: BLE001  # see ``_unchecked``
                yield self._unchecked(topic, error)

    def recorded_gaps(self) -> Iterator[Problem]:
        """Find the gaps at which a worker has stopped, also in topics that are no longer read."""
        try:
            stored = self._stored()
        except OutboxStoreError:  # a consumer gets a note from ``live_gaps``
            return
        for topic, partitions in sorted(stored.items()):
            if reasons := gaps_in(partitions):
                yield running_error(stopped_topic(topic, reasons), skip_gap(topic))

    def live_gaps(self) -> Iterator[Problem]:
        """Find the gaps that no worker has recorded, by comparing the positions with the broker."""
        broker = positions_of(self._manager)
        if broker is None:
            return
        suspected: dict[str, dict[tuple[str, int], str]] = {}
        for topic in self._subscriptions.topics(["consume"], published=False):
            try:
                if gaps := self._unrecorded_gaps(broker, topic):
                    suspected[topic] = gaps
            except Exception as error:  # noqa: BLE001  # see ``_unchecked``
                yield self._unchecked(topic, error)
        if suspected:
            # A running consumer can be ahead of its position until it next saves that.
            time.sleep((keeper.CHECK_INTERVAL + _SAVE_MARGIN).total_seconds())
        for topic, gaps in suspected.items():
            try:
                with broker.open(topic) as log:
                    stored = self._stored().get(topic) if broker.are_stored else None
                    positions = current_positions(log, stored)
            except Exception as error:  # noqa: BLE001  # see ``_unchecked``
                yield self._unchecked(topic, error)
                continue
            places = {(name, position.offset) for name, position in positions.items()}
            if reasons := [gaps[place] for place in sorted(places & gaps.keys())]:
                yield _gap_problem(broker, topic, reasons)

    def from_stored_positions(self, lags: Sequence[ConsumerLag]) -> list[ConsumerLag]:
        """Add the messages that the broker counts as read, but a restored database lacks."""
        broker = stored_positions_of(self._manager)
        if broker is None:
            return list(lags)
        names = {lag.topic for lag in lags}
        missing: Counter[str] = Counter()
        for topic in self._subscriptions.topics(["consume"], published=False):
            with contextlib.suppress(InfrastructureError):  # ``live_gaps`` reports it
                with broker.open(topic) as log:
                    committed = log.committed()
                for name, row in self._stored().get(topic, {}).items():
                    count = committed.get(name, row.position).offset - row.position.offset
                    # On Redis, each partition has its own lag.
                    missing[name if name in names else topic] += max(0, count)
        return [attrs.evolve(lag, messages=lag.messages + missing[lag.topic]) for lag in lags]

    def _unrecorded_gaps(self, broker: GroupPositions, topic: str) -> dict[tuple[str, int], str]:
        """Return the gaps' reasons by partition and offset."""
        stored = self._stored().get(topic) if broker.are_stored else None
        if stored is not None and gaps_in(stored):
            return {}
        if broker.are_stored and topic in self._read(self._rows.retired):
            return {}  # the group's position on the broker will not be used
        with broker.open(topic) as log:
            positions = current_positions(log, stored)
            gaps = log.gaps(positions)
        return {
            (name, positions[name].offset): with_time(gap.reason, positions[name])
            for name, gap in gaps.items()
        }

    def _stored(self) -> _Stored:
        return self._read(self._rows.read)

    def _read[T](self, by_topic: Callable[[sa.Connection], dict[str, T]]) -> dict[str, T]:
        """Return no topics if the table is missing, which ``schema`` reports."""

        def read(connection: sa.Connection) -> list[dict[str, T]]:
            exists = has_tables([self._rows.table], connection)
            return [by_topic(connection) if exists else {}]

        try:
            return self._database.read(read)[0]
        except CheckSkippedError:  # the SQLite file does not exist yet
            return {}

    def _unchecked(self, topic: str, error: Exception) -> Note:
        """These checks need rights that the others do not, so no error may hide their findings."""
        cause = without_passwords(describe_error(error))
        problem = f"cannot check the position of group {self._rows.group} in {topic}: {cause}"
        return Note(problem, "fix the cause of that error, and run doctor again")


def _is_new_with_messages(broker: GroupPositions, topic: str, *, is_retired: bool) -> bool:
    with broker.open(topic) as log:
        return (is_retired or not log.committed()) and log.has_messages()


def _gap_problem(broker: GroupPositions, topic: str, reasons: list[str]) -> Problem:
    if broker.are_stored:
        return running_error(stopped_topic(topic, reasons), skip_gap(topic))
    return running_error(f"topic {topic} has a gap: {'; '.join(reasons)}", _READ_ON)
