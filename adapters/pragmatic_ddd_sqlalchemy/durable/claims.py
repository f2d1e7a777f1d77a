"""Claims due queues, and recovers those whose lease has expired.

A claim reads only due queues and their first deliveries, so its cost does not depend on the backlog
or on the deliveries behind dead letters.

An expired lease does not show which delivery was running, so it uses no attempt. Recovery counts a
takeover for each claimed delivery, which fences the previous owner. The next owner handles those
one at a time and records each start, so that another crash is attributed to the right one.
"""

import datetime as dt
import logging
import math
import secrets
from collections.abc import Mapping, Sequence

import attrs
import sqlalchemy as sa

from pragmatic_ddd.ports.deliveries import (
    Claim,
    ClaimedDelivery,
    ClaimedQueue,
    ClaimRequest,
    DeliveryStatus,
)
from pragmatic_ddd_sqlalchemy.connections.outages import Outages
from pragmatic_ddd_sqlalchemy.dialects.batch_sql import BatchSql, as_dicts, time_text
from pragmatic_ddd_sqlalchemy.dialects.table_sql import TableSql
from pragmatic_ddd_sqlalchemy.durable.queues import QUEUE_COLUMNS, QueueRows, Row
from pragmatic_ddd_sqlalchemy.durable.subscriptions import Group, SubscriptionRows
from pragmatic_ddd_sqlalchemy.durable.tables import DUE_INDEX, QUEUE_INDEX, DurableTables
from pragmatic_ddd_sqlalchemy.rows import CLAIMED_COLUMNS, message_of, utc

_logger = logging.getLogger(__name__)

_MESSAGE_COLUMNS = CLAIMED_COLUMNS[CLAIMED_COLUMNS.index("message_id") :]
_QUEUES_PER_WORKER = 4
_LOCKED_WAIT = dt.timedelta(milliseconds=50)
# A dependency wakes its dependents. They also check by themselves, in case it crashed in between.
_MIN_DEPENDENCY_WAIT = dt.timedelta(seconds=1)
_MAX_DEPENDENCY_WAIT = dt.timedelta(minutes=5)

_OF_SUBSCRIBER = """FROM {indexed}
WHERE consumer_group = :group AND subscriber = :subscriber AND event_type IN ({names})"""
_LOCK_DUE = f"""SELECT {", ".join(QUEUE_COLUMNS.split())} {_OF_SUBSCRIBER} AND due_at <= :until
ORDER BY due_at LIMIT :limit {{skip_locked}}"""
_NEXT_DUE = f"SELECT due_at {_OF_SUBSCRIBER} AND due_at IS NOT NULL ORDER BY due_at LIMIT 1"
_ANY_RUNNING = f"SELECT 1 {_OF_SUBSCRIBER} AND due_at > :until AND claimed > 0 LIMIT 1"
_ANY_WORK = f"""SELECT 1 {_OF_SUBSCRIBER}
AND due_at IS NOT NULL AND (claimed > 0 OR due_at <= :until) LIMIT 1"""


class Claimer:
    """Claims queues in the caller's transaction."""

    def __init__(
        self,
        tables: DurableTables,
        subscriptions: SubscriptionRows,
        queues: QueueRows,
        lease: dt.timedelta,
        outages: Outages,
    ) -> None:
        self._subscriptions, self._queues = subscriptions, queues
        self._lease, self._outages = lease, outages
        self._sql, deliveries = BatchSql(tables.queues), BatchSql(tables.deliveries)
        self._queries: dict[tuple[str, int], TableSql] = {}
        self._take = self._sql.update("claimed claim_token due_at")
        state, by = "queue_key seq takeovers is_started", "queue_key seq"
        self._read = deliveries.select(
            " ".join([*CLAIMED_COLUMNS, state, "topic status status_at due_at"]),
            by=by,
            index=QUEUE_INDEX,
        )
        self._find = deliveries.select("id queue_key", by=by, index=QUEUE_INDEX)
        self._lock = deliveries.select(f"id {state}", by="id", skip_locked=True)
        self._take_over = deliveries.update("takeovers is_started")

    def claim(self, connection: sa.Connection, group: Group, request: ClaimRequest) -> Claim:
        """Claim for one subscriber; see ``IDeliveryStore.claim``."""
        if group.is_paused(request.subscriber):
            return Claim(is_paused=True)
        if (probe_at := group.probe_at(request.subscriber)) is None:
            return self._claim(connection, group, request)
        if probe_at > group.now:
            return Claim(is_paused=True, next_in=probe_at - group.now)
        claim = self._claim(connection, group, attrs.evolve(request, limit=1))
        for queue in claim.queues:
            queue.is_probe = self._subscriptions.take_probe(
                connection, request.subscriber, group.now, group.now + self._lease
            )
            if not queue.is_probe:
                self._queues.release(connection, group, [queue])
                return Claim(is_paused=True)
        return attrs.evolve(claim, is_paused=True)

    def has_work(self, connection: sa.Connection, group: Group, request: ClaimRequest) -> bool:
        """Return whether a subscriber has a claimed queue, or could claim one."""
        is_paused = group.is_paused(request.subscriber) or group.probe_at(request.subscriber)
        text = _ANY_RUNNING if is_paused else _ANY_WORK
        return bool(self._query(connection, text, group, request))

    def _claim(self, connection: sa.Connection, group: Group, request: ClaimRequest) -> Claim:
        due = self._query(connection, _LOCK_DUE, group, request)
        expired = [one for one in due if one["claim_token"]]
        held = {(one.key, one.claim_token) for one in request.held}
        own = {q["queue_key"] for q in expired if (q["queue_key"], q["claim_token"]) in held}
        self._queues.postpone(connection, dict.fromkeys(own, group.now + self._lease))
        self._recover(connection, group, [one for one in expired if one["queue_key"] not in own])
        shares = _shares([one for one in due if not one["claim_token"]], request)
        claimed = self._take_queues(connection, group, request, shares)
        if len(due) == request.limit or len(shares) < len(due):
            return Claim(queues=claimed, next_in=dt.timedelta())
        waits = [
            utc(one["due_at"]) - group.now
            for one in self._query(connection, _NEXT_DUE, group, request)
        ]
        if waits and waits[0] <= dt.timedelta():  # another transaction has locked it
            waits = [_LOCKED_WAIT]
        return Claim(queues=claimed, next_in=min(waits, default=None))

    def _take_queues(
        self, connection: sa.Connection, group: Group, request: ClaimRequest, queues: Sequence[Row]
    ) -> list[ClaimedQueue]:
        found = self._read.fetch(connection, _claimed_positions(queues))
        rows = {(one["queue_key"], one["seq"]): one for one in found}
        waiting = self._waiting_for_dependencies(connection, group, request, found)
        token = secrets.token_hex(16)
        claimed, outdated, parked = [], [], {}
        for queue in queues:
            key = queue["queue_key"]
            if deliveries := self._runnable(connection, group, request, queue, rows, waiting):
                claimed.append(
                    ClaimedQueue(
                        key=key,
                        subscriber=request.subscriber,
                        claim_token=token,
                        deliveries=deliveries,
                    )
                )
            elif (head := rows.get((key, queue["head"]))) and head["id"] in waiting:
                age = group.now - utc(head["due_at"])
                parked[key] = group.now + min(max(age, _MIN_DEPENDENCY_WAIT), _MAX_DEPENDENCY_WAIT)
            else:
                outdated.append(queue)
        lease = {"claim_token": token, "due_at": time_text(connection, group.now + self._lease)}
        taken = [{"queue_key": one.key, "claimed": len(one.deliveries), **lease} for one in claimed]
        self._take.execute(connection, taken)
        self._queues.postpone(connection, parked)
        self._queues.reschedule(connection, outdated)
        return claimed

    def _waiting_for_dependencies(
        self, connection: sa.Connection, group: Group, request: ClaimRequest, rows: Sequence[Row]
    ) -> set[int]:
        needs = [
            (one["id"], one["message_id"], name)
            for one in rows
            for name in request.dependencies.get(one["event_type"], ())
        ]
        unfinished = self._queues.unfinished(connection, group.name, (one[1] for one in needs))
        return {row_id for row_id, message_id, name in needs if (message_id, name) in unfinished}

    def _runnable(  # noqa: PLR0917  # the state of one claim
        self,
        connection: sa.Connection,
        group: Group,
        request: ClaimRequest,
        queue: Row,
        rows: Mapping[tuple[str, int], Row],
        waiting: set[int],
    ) -> list[ClaimedDelivery]:
        """Return a queue's deliveries up to the first that cannot run now."""
        found: list[ClaimedDelivery] = []
        for seq in range(queue["head"], queue["head"] + queue["claimed"]):
            if (
                (row := rows.get((queue["queue_key"], seq))) is None
                or row["status"] == DeliveryStatus.FAILED
                or row["event_type"] not in request.dependencies
                or row["id"] in waiting
                or utc(row["due_at"]) > group.now
            ):
                break
            try:
                found.append(_delivery_of(row))
            except (TypeError, ValueError) as error:  # edited by hand or by another program
                if not found:
                    _logger.exception("delivery %s is unreadable, and is dead-lettered", row["id"])
                    self._queues.fail(connection, group.now, row, f"unreadable row: {error}")
                break
        return found

    def _recover(self, connection: sa.Connection, group: Group, queues: Sequence[Row]) -> None:
        if not queues:
            return
        found = self._find.fetch(connection, _claimed_positions(queues))
        locked = {one["id"]: one for one in self._lock.fetch(connection, found)}
        # A second handler would only wait for the locks of the first, and occupy a worker.
        running = {one["queue_key"] for one in found if one["id"] not in locked}
        had_outage = self._outages.occurred_within(2 * self._lease.total_seconds())
        changes = [
            one | {"takeovers": one["takeovers"] + 1} | ({"is_started": 0} if had_outage else {})
            for one in locked.values()
            if one["queue_key"] not in running
        ]
        self._take_over.execute(connection, changes)
        self._queues.postpone(connection, dict.fromkeys(running, group.now + self._lease))
        self._queues.reschedule(connection, [q for q in queues if q["queue_key"] not in running])
        name = queues[0]["subscriber"]
        if changes:
            _logger.warning(
                "subscriber %r: taking over %d event(s) whose lease has expired", name, len(changes)
            )
        if running:
            _logger.warning(
                "subscriber %r: %d aggregate(s) wait for the open transaction of an unresponsive "
                "process; stop that process, or terminate its database session",
                *(name, len(running)),
            )

    def _query(
        self, connection: sa.Connection, text: str, group: Group, request: ClaimRequest
    ) -> list[Row]:
        names = {f"name_{index}": name for index, name in enumerate(request.dependencies)}
        if (query := self._queries.get((text, len(names)))) is None:
            listed = text.replace("{names}", ", ".join(f":{name}" for name in names))
            query = self._queries[text, len(names)] = self._sql.query(listed, DUE_INDEX)
        is_aware = connection.dialect.name == "postgresql"
        parameters = {
            "group": group.name,
            "subscriber": request.subscriber,
            "until": group.now if is_aware else time_text(connection, group.now),
            "limit": request.limit,
            **names,
        }
        return as_dicts(query.on(connection).execute(connection, parameters))


def _shares(queues: Sequence[Row], request: ClaimRequest) -> list[Row]:
    """Divide the limit among enough queues to keep all workers busy, and set their ``claimed``."""
    breadth = min(len(queues), request.concurrency * _QUEUES_PER_WORKER)
    depth, left = math.ceil(request.limit / max(breadth, 1)), request.limit
    shares = []
    for one in queues:
        if left <= 0:
            break
        shares.append(one | {"claimed": min(one["tail"] - one["head"], depth, left)})
        left -= shares[-1]["claimed"]
    return shares


def _claimed_positions(queues: Sequence[Row]) -> list[Row]:
    return [
        {"queue_key": one["queue_key"], "seq": one["head"] + offset}
        for one in queues
        for offset in range(one["claimed"])
    ]


def _delivery_of(row: Row) -> ClaimedDelivery:
    return ClaimedDelivery(
        id=row["id"],
        message=message_of([row[name] for name in _MESSAGE_COLUMNS]),
        topic=row["topic"],
        attempts=row["attempts"],
        failures=row["failures"],
        takeovers=row["takeovers"],
        has_crashed=bool(row["is_started"]),
    )
