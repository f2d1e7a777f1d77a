"""Sets a consumer group's position in a topic, for ``pragmatic-ddd topics seek``."""

import contextlib
import datetime as dt
import functools
from collections.abc import Callable, Mapping
from typing import Literal

import attrs
import sqlalchemy as sa

from pragmatic_ddd._plain_text import short_repr
from pragmatic_ddd.application.capabilities import ISetsStartPositions
from pragmatic_ddd.application.durable.config import BASE_RETENTION
from pragmatic_ddd.application.events.positions import GroupPositions, stored_positions_of
from pragmatic_ddd.application.events.topic_log import Gap, TopicLog
from pragmatic_ddd.application.inputs.arguments import (
    check_non_blank,
    check_type,
    missing_protocol,
    offers,
)
from pragmatic_ddd.application.outbox.destination.identity import broker_of
from pragmatic_ddd.application.topic_setup import (
    PositionChange,
    SeekResult,
    SetupStatus,
    TopicOptions,
)
from pragmatic_ddd.errors import ConfigurationError, InfrastructureError
from pragmatic_ddd.ports.deliveries import DeliveryStatus
from pragmatic_ddd.ports.positions import Position, Start
from pragmatic_ddd_app.positions.current import current_positions
from pragmatic_ddd_app.positions.first_positions import first_positions
from pragmatic_ddd_app.positions.gap_messages import with_time
from pragmatic_ddd_app.positions.readers import topic_readers
from pragmatic_ddd_app.registry.subscriptions import Subscriptions
from pragmatic_ddd_app.registry.topic_starts import topic_starts
from pragmatic_ddd_app.wiring.outbox import Wiring
from pragmatic_ddd_sqlalchemy.deliveries.positions import PositionRows, StoredPosition, gaps_in
from pragmatic_ddd_sqlalchemy.deliveries.selection import SubscriberSql
from pragmatic_ddd_sqlalchemy.rows import utc
from pragmatic_ddd_sqlalchemy.statements.table_access import if_readable

_CLOCK_TOLERANCE = dt.timedelta(minutes=1)
# How much older an unread message can look than the last one read. Its time comes from another
# server after a failover, and on Kafka from its producer.
_SKEW_MARGIN = dt.timedelta(minutes=10)
_MILLISECOND = dt.timedelta(milliseconds=1)

type _Target = Literal["after-gap", "earliest", "now"] | int
type _Partitions = Mapping[str, StoredPosition]


@attrs.frozen
class _Plan:
    """The rows to write, and the changes to report."""

    positions: Mapping[str, Position]
    changes: tuple[PositionChange, ...]


class TopicSeek:
    """One call of ``Application.seek``."""

    def __init__(self, wiring: Wiring, subscriptions: Subscriptions, topic: str) -> None:
        check_non_blank("topic", topic)
        self._topic = topic
        self._manager = wiring.messaging.inspected
        self._transactions = wiring.store.internals.transactions
        self._tables = subscriptions.durable.tables
        self._rows = PositionRows(self._tables, subscriptions.durable.group)
        self._starts = topic_starts(subscriptions.declared, subscriptions.topics_of)
        self._readers = topic_readers(subscriptions).get(topic, set())
        self._retention = min(subscriptions.durable.config.retention, BASE_RETENTION)

    def run(self, to: object, *, dry_run: bool) -> SeekResult:
        """Set the position; see ``Application.seek``."""
        check_type("dry_run", dry_run, bool)
        target = _checked_target(to)
        broker = stored_positions_of(self._manager)
        if self._topic not in self._starts:
            plan = self._plan_for_undeclared(broker, target)
        elif broker is None:
            return self._place_new_group(target, dry_run=dry_run)
        else:
            plan = self._plan(broker, self._stored(), target)
        if plan.positions and not dry_run:
            self._transactions.write(functools.partial(self._write, plan.positions))
        return SeekResult(self._rows.group, plan.changes)

    def _write(self, positions: Mapping[str, Position], connection: sa.Connection) -> None:
        self._rows.replace(connection, self._topic, positions)
        self._rows.add_readers(connection, self._topic, self._readers)

    def _stored(self) -> _Partitions | None:
        return self._transactions.read(self._rows.read).get(self._topic)

    def _plan(self, broker: GroupPositions, stored: _Partitions | None, target: _Target) -> _Plan:
        with broker.open(self._topic) as log:
            located = log.locate("earliest" if target == "after-gap" else target)
            if not located:
                problem = f"topic {self._topic} does not exist: check its name, or create it"
                raise ConfigurationError([problem])
            is_retired = self._topic in self._transactions.read(self._rows.retired)
            old = {} if is_retired else current_positions(log, stored)
            if target != "after-gap":
                return _Plan(located, _changes(old, located, _recorded_gaps(stored)))
            live = log.gaps(old)
            reasons = _recorded_gaps(stored)
            reasons |= {name: with_time(gap.reason, old[name]) for name, gap in live.items()}
            locate = functools.cache(log.locate)
            new = {}
            for name in reasons:
                # It is not known what a group has skipped before its position is stored.
                first = stored[name].first if stored and name in stored else old[name]
                found = self._after_gap(log, locate, name, old[name], first, gap=live.get(name))
                # A partition that no longer exists keeps its position, and only its gap ends.
                new[name] = found or old[name]
            return _Plan(self._with_first_positions(log, stored, new), _changes(old, new, reasons))

    def _after_gap(
        self,
        log: TopicLog,
        locate: Callable[[Start | int], dict[str, Position]],
        name: str,
        position: Position,
        first: Position,
        *,
        gap: Gap | None,
    ) -> Position | None:
        """Return a place at or shortly before a partition's first unread message.

        A recorded gap can stop showing, as when a Kafka marker takes the last offset that was read.
        The position could then skip new messages, whereas a subscriber drops a repeated one. It has
        no record of those before ``first``, so they stay skipped.
        """
        if (gap is not None and gap.is_expiry) or not position.last_id:
            return locate("earliest").get(name)
        if position.last_ms is None:
            problem = (
                f"it is not known when the last message that was read from {self._topic} was "
                "published: seek to a time shortly before that instead"
            )
            raise ConfigurationError([problem])
        since = self._with_margin(position.last_ms)
        if first.last_ms is None:  # the partition had no earlier messages
            return locate(since).get(name)
        if first == position or log.gaps({name: first}):
            # Only their times can tell the skipped messages from new ones at the same offsets.
            return locate(max(since, min(first.last_ms, position.last_ms) + 1)).get(name)
        found = locate(since).get(name)
        return first if found is not None and found.offset < first.offset else found

    def _with_margin(self, last_ms: int) -> int:
        """Go back only over messages whose deliveries cannot have been purged."""
        oldest_done = self._transactions.read(self._oldest_done)
        if oldest_done is None:
            return last_ms
        # A purge may be half done, so an older delivery does not show that the later ones exist.
        retained_since = dt.datetime.now(dt.UTC) - self._retention + _SKEW_MARGIN
        remembered_since = max(oldest_done, retained_since)
        limit = min(last_ms, round(remembered_since.timestamp() * 1000))
        return max(last_ms - _SKEW_MARGIN // _MILLISECOND, limit)

    def _oldest_done(self, connection: sa.Connection) -> dt.datetime | None:
        """Return when the oldest delivery that the topic's subscribers still have was handled."""
        handled_at = self._tables.deliveries.c.status_at
        times: list[dt.datetime] = []
        for name in {subscriber for subscriber, _ in self._readers}:
            subscriber = SubscriberSql(self._tables, self._rows.group, name)
            query = subscriber.select([DeliveryStatus.DONE], handled_at)
            times += connection.scalars(query.order_by(handled_at).limit(1))
        return min(map(utc, times), default=None)

    def _with_first_positions(
        self, log: TopicLog, stored: _Partitions | None, new: dict[str, Position]
    ) -> dict[str, Position]:
        """A consumer no longer adopts the broker's positions once the topic has a row."""
        if stored is not None or not new:
            return new
        return first_positions(log, self._topic, self._starts.get(self._topic)) | new

    def _plan_for_undeclared(self, broker: GroupPositions | None, target: _Target) -> _Plan:
        """End the recorded gap of a former topic, or of one that the adapter reads by itself."""
        stored = None
        is_readable = functools.partial(if_readable, self._rows.table)
        if target == "after-gap" and self._transactions.read(is_readable) is not None:
            stored = self._stored()
        if stored is None or not gaps_in(stored):
            consumed = ", ".join(sorted(self._starts)) or "none"
            problem = f"no subscriber consumes topic {short_repr(self._topic)}"
            raise ConfigurationError([f"{problem}; the consumed topics are: {consumed}"])
        if broker is not None:
            # A former topic may be deleted or forbidden. A consumer would find its gap again.
            with contextlib.suppress(ConfigurationError, InfrastructureError):
                return self._plan(broker, stored, target)
        reasons = _recorded_gaps(stored)
        kept = {name: stored[name].position for name in reasons}
        return _Plan(kept, _changes(kept, kept, reasons))

    def _place_new_group(self, target: _Target, *, dry_run: bool) -> SeekResult:
        manager = self._manager
        name = manager.__class__.__name__
        if broker_of(manager) == "rabbitmq":
            problem = "RabbitMQ deletes the messages that were read, so it has no position to set"
            raise ConfigurationError([f"{problem}: have the publisher resend the events"])
        if not offers(manager, ISetsStartPositions):
            obstacle = missing_protocol(manager, ISetsStartPositions)
            raise ConfigurationError([f"{obstacle}: set the position with the broker's own tools"])
        limit = (
            f'{name} can only place a new group, at "now" or "earliest". To move a group, use the '
            "broker's own tools"
        )
        if target not in ("now", "earliest"):
            raise ConfigurationError([limit])
        options = TopicOptions(start_from="now" if target == "now" else "start", dry_run=dry_run)
        results = manager.set_start_positions([self._topic], options)
        detail = "; ".join(result.detail for result in results)
        statuses = {result.status for result in results}
        if SetupStatus.FAILED in statuses:
            raise InfrastructureError(f"the position in topic {self._topic}: {detail}")
        if statuses.isdisjoint({SetupStatus.CREATED, SetupStatus.MISSING}):
            problem = f"group {self._rows.group} already has a position in topic {self._topic}"
            raise ConfigurationError([f"{problem}, and {limit}"])
        return SeekResult(self._rows.group, (), detail)


def _checked_target(to: object) -> _Target:
    """Return a named target as it is, and a time in Unix milliseconds."""
    if isinstance(to, dt.datetime):
        if to.utcoffset() is None:
            raise ValueError(f"to must have a time zone, got {to.isoformat()}")
        if to > dt.datetime.now(dt.UTC) + _CLOCK_TOLERANCE:
            problem = f"{to.isoformat()} is in the future, so every unread message would be skipped"
            raise ConfigurationError([f"{problem}: correct the time, or seek to now"])
        return max(0, round(to.timestamp() * 1000))
    for name in ("after-gap", "earliest", "now"):
        if to == name:
            return name
    problem = f"to must be 'after-gap', 'earliest', 'now' or a datetime, got {short_repr(to)}"
    raise ValueError(problem) if isinstance(to, str) else TypeError(problem)


def _recorded_gaps(stored: _Partitions | None) -> dict[str, str]:
    return {name: row.gap for name, row in (stored or {}).items() if row.gap is not None}


def _changes(
    old: Mapping[str, Position], new: Mapping[str, Position], gaps: Mapping[str, str]
) -> tuple[PositionChange, ...]:
    return tuple(
        PositionChange(
            partition=name,
            old_offset=old[name].offset if name in old else None,
            new_offset=new[name].offset,
            gap=gaps.get(name),
        )
        for name in sorted(new, key=lambda name: (len(name), name))  # 2 before 10
    )
