"""Confirms the rows whose ids are on Kafka, and stores again those that the connector skipped.

Each round reads the routed topics to their end. A row that is still waiting although the
connector's offset has passed it is a *suspect*: its record may only have been read too early, or
lie before the point where reading began. So the topics are read again from well before the row was
created, and only a suspect that is still waiting after that counts as skipped.

Nothing is resent while a topic cannot be read to its end, as behind another producer's open
transaction. A row stays unconfirmed until a reset if it is over an hour old and its record may have
expired, or if all reinserted rows are skipped again.

An event is mistaken for skipped, and sent twice, if compaction or retention has just removed its
record, if its route changed before this process started, or if Connect's clock is over ten minutes
behind the database's. If the connector skips a resend within ten minutes, the original record can
confirm it.
"""

import contextlib
import datetime as dt
import math
import time
from collections.abc import Callable, Collection, Mapping, Sequence

import attrs

from pragmatic_ddd._loggers import get_logger
from pragmatic_ddd.application.diagnosis import Problem
from pragmatic_ddd.application.metrics import report_skipped
from pragmatic_ddd.ports import IEventMetrics
from pragmatic_ddd_cdc.topic_reader import Offsets, ReadDeniedError, TopicReader, remedy_for
from pragmatic_ddd_cdc.transaction_log import listed
from pragmatic_ddd_cdc.transforms import routes_of
from pragmatic_ddd_sqlalchemy.store.cdc import CdcRows, WaitingRow

_logger = get_logger(__name__)

UNVERIFIED = (
    "events are confirmed by the connector's offset alone, so one that it skips would be lost"
)

# Records are dated by Connect's or Kafka's clock, and rows by the database's.
_USUAL_SKEW = dt.timedelta(seconds=5)
_MAX_SKEW = dt.timedelta(minutes=10)
# No topic that consumers rely on deletes its records sooner.
_MIN_RETENTION = dt.timedelta(hours=1)
_READ_SECONDS = 5.0
_LOG_EVERY_SECONDS = 60.0
_SAMPLE_SIZE = 100


def denial(topics: Collection[str]) -> Problem:
    """Return the problem of a process that may not read these topics."""
    return Problem(
        "some topics cannot be read back from Kafka, so no event is confirmed",
        f"{remedy_for(topics)}; or set cdc.read-back = false, with which {UNVERIFIED}",
    )


@attrs.frozen
class Routes:
    """The connector's properties in Kafka Connect, and those that this release expects."""

    actual: Mapping[str, str]
    expected: Mapping[str, str]

    @property
    def topics(self) -> set[str]:
        """The topics of both."""
        return {*routes_of(self.actual).values(), *routes_of(self.expected).values()}


@attrs.define(eq=False)
class ReadBack:
    """Keeps its position in each partition between rounds. Not thread-safe."""

    rows: CdcRows
    reader: TopicReader
    metrics: IEventMetrics
    _positions: Offsets = attrs.field(factory=dict, init=False)
    # It keeps the topics of former routes, which may have the records of waiting rows.
    _readable: set[str] = attrs.field(factory=set, init=False)
    _behind_since: float | None = attrs.field(default=None, init=False)
    _suspects: Sequence[WaitingRow] = attrs.field(default=(), init=False)
    _expired: set[int] = attrs.field(factory=set, init=False)
    _resent: Sequence[str] = attrs.field(default=(), init=False)
    _logged_at: float = attrs.field(default=-math.inf, init=False)

    def confirm(self, routes: Routes, passed: Callable[[], Sequence[int]]) -> int:
        """Run one round, and return the number of confirmed rows.

        Args:
            routes: Where the connector sends rows.
            passed: Returns rows that are behind an offset that was read before this call. It is
                called only if the topics have been read to their end.

        Raises:
            CdcError: Kafka failed, or this process may not read a topic.
        """
        self._check_permissions(routes.topics)
        try:
            return self._round(passed)
        except ReadDeniedError:
            self._readable = set()
            raise

    def forget(self) -> None:
        """Drop the suspects, because the offset that passed them may no longer be valid."""
        self._suspects = ()

    def _check_permissions(self, topics: set[str]) -> None:
        unknown = topics - self._readable
        if not unknown:
            return
        denied = self.reader.denied_among(unknown)
        self._readable |= unknown - denied
        if denied:
            raise ReadDeniedError(str(denial(denied)))

    def _round(self, passed: Callable[[], Sequence[int]]) -> int:
        ends = self.reader.ends(self._readable)
        oldest = self.rows.waiting(self.rows.waiting_ids(limit=1))
        if not oldest:  # read after the ends, so no record before them is needed
            self._positions, self._suspects, self._expired = ends, (), set()
            self._behind_since = None
            return 0
        # A position after the end belongs to a topic that was deleted and created again.
        known = {
            partition: at
            for partition, at in self._positions.items()
            if at <= ends.get(partition, -1)
        }
        new = {partition: end for partition, end in ends.items() if partition not in known}
        self._positions = known | self.reader.offsets_at(oldest[0].created_at - _USUAL_SKEW, new)
        count, is_complete = self._read_to(ends)
        if not is_complete:
            self._report_behind(ends)
            return count
        self._behind_since = None
        if self._suspects:
            self._resend_suspects(ends)
            return count
        rows = self.rows.waiting(passed())
        # The connector ignores updates, so it has not skipped a requeued row, which this inserts.
        trusted = {row.id for row in rows if row.is_requeued}
        count += self.rows.confirm(sorted(trusted))
        self._suspect([row for row in rows if row.id not in trusted], ends)
        return count

    def _read_to(self, ends: Offsets) -> tuple[int, bool]:
        """Return the number of confirmed rows, and whether every end was reached."""
        behind = {
            partition: at for partition, at in self._positions.items() if at < ends[partition]
        }
        if not behind:
            return 0, True
        count, is_complete = 0, False
        with contextlib.closing(self.reader.read(behind, ends, _READ_SECONDS)) as batches:
            for batch in batches:
                count += self.rows.confirm(self.rows.confirmable_ids(batch.message_ids))
                self._positions |= batch.positions
                is_complete = batch.is_last
        return count, is_complete

    def _suspect(self, passed: Sequence[WaitingRow], ends: Offsets) -> None:
        self._report_expired([row for row in passed if row.id in self._expired])
        suspects = [row for row in passed if row.id not in self._expired]
        if not suspects:
            return
        # If no copy ever arrives, as with Connect on another cluster, resending would never end.
        if self._resent and len(self.rows.confirmable_ids(self._resent)) == len(self._resent):
            self._report_doubt(
                [row for row in suspects if row.message_id in self._resent],
                "they were stored again, and the connector has skipped them again",
                "check that Connect writes to this Kafka cluster, and ",
            )
            return
        since = min(row.created_at for row in suspects) - _MAX_SKEW
        _logger.warning(
            "connector %s has passed %d events that were not seen on Kafka: reading again from %s",
            *(self.reader.name, len(suspects), since.isoformat(timespec="seconds")),
        )
        for partition, offset in self.reader.offsets_at(since, ends).items():
            self._positions[partition] = min(self._positions[partition], offset)
        self._suspects = suspects

    def _resend_suspects(self, ends: Offsets) -> None:
        suspects, self._suspects = set(self._suspects), ()
        waiting = self.rows.waiting([row.id for row in suspects])
        missing = [row for row in waiting if row in suspects]
        old = [row for row in missing if row.age > _MIN_RETENTION]
        if old and self._has_deleted_since(min(row.created_at for row in old), ends):
            self._expired.update(row.id for row in old)
            self._report_expired(old)
        resent = self.rows.store_again([row.id for row in missing if row.id not in self._expired])
        if resent:
            self._resent = resent[:_SAMPLE_SIZE]
            _logger.error(
                "connector %s has skipped %d events, which will be sent again, after their "
                "successors: %s; unless its offset or slot was changed by hand, or the database "
                "was restored, run `pragmatic-ddd doctor` to look for the cause",
                *(self.reader.name, len(resent), listed(resent)),
            )
            report_skipped(self.metrics, len(resent))

    def _has_deleted_since(self, moment: dt.datetime, ends: Offsets) -> bool:
        """Return whether a partition has deleted records, and retains none from before then."""
        starts, offsets = self.reader.starts(ends), self.reader.offsets_at(moment, ends)
        return any(0 < starts[partition] >= offsets[partition] for partition in ends)

    def _report_behind(self, ends: Offsets) -> None:
        if self._behind_since is None:
            self._behind_since = time.monotonic()
        if time.monotonic() - self._behind_since >= _LOG_EVERY_SECONDS:
            self._behind_since = time.monotonic()
            _logger.warning(
                "confirmations and resends wait for %d records that are not read back yet: the "
                "topics have a backlog, or another producer has an open transaction",
                sum(max(0, end - self._positions[partition]) for partition, end in ends.items()),
            )

    def _report_expired(self, rows: Sequence[WaitingRow]) -> None:
        self._report_doubt(rows, "Kafka may have deleted them before they were read back", "")

    def _report_doubt(self, rows: Sequence[WaitingRow], reason: str, advice: str) -> None:
        if rows and time.monotonic() - self._logged_at >= _LOG_EVERY_SECONDS:
            self._logged_at = time.monotonic()
            _logger.error(
                "events are not on Kafka and stay unconfirmed (%s), because %s: %srun "
                "`pragmatic-ddd cdc apply --reset` to send them again",
                *(listed([row.message_id for row in rows]), reason, advice),
            )
