"""Makes the tenants of a subscriber take turns, for ``fair_by``. A tenant is a value of its header.

Claims take queues in the order of ``due_at``. A fair claim first moves the queues that have become
due into a *line*, which is a range of past times::

    unused turns        the line: round 1, round 2, ...          due since the last claim
    ──────────────────┬───────────────────────────────────────┬──────────────────────────▶ due_at
                  LINE_START                               LINE_END

Each queue joins the round after its tenant's previous queue, or else the round after the front.
This is part of a claim, so the process that stores an event need not know the option, and retries,
replays and delayed events join the line as new events do. A queue is moved once for each turn, so
the cost does not depend on the backlog or on the number of tenants.

A queue that is released without a call, usually because the rate limit has no turn, goes in front
of the line. The front of the line never moves back, which would put an import ahead of all waiting
work.

A queue belongs to the tenant of its first event. After each turn, it goes behind that tenant's
other queues, so it advances slowly while the tenant has a backlog. With more than 10,000 tenants,
some can get a second turn in a round.
"""

import collections
import datetime as dt
import difflib
import json
import threading
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import NamedTuple

import sqlalchemy as sa

from pragmatic_ddd._misuse import MisuseLog
from pragmatic_ddd.ports.deliveries import ClaimRequest
from pragmatic_ddd_sqlalchemy.durable.rows import QueueKey, QueuePosition, QueueRow, StoredTime
from pragmatic_ddd_sqlalchemy.durable.tables import QUEUE_INDEX, DurableTables
from pragmatic_ddd_sqlalchemy.rows import utc
from pragmatic_ddd_sqlalchemy.statements.batch_sql import BatchSql, time_text

_misuse = MisuseLog(__name__)

# A stored format: see ADR 0040.
LINE_START = dt.datetime(1990, 1, 1, tzinfo=dt.UTC)
LINE_END = dt.datetime(2000, 1, 1, tzinfo=dt.UTC)
# The thread that claims also renews the leases of all subscribers, so a step must be short.
STEP_QUEUES = 1000

_MICROSECOND = dt.timedelta(microseconds=1)
_ROUND = STEP_QUEUES * _MICROSECOND  # within a round, a step's queues keep their order of arrival
_BEFORE_LINE = dt.timedelta(days=100 * 365)
# A claim waits until a new backlog is in the line, but no longer than this, so that calls continue.
_MAX_CLAIM_DELAY = dt.timedelta(seconds=10)
# A tenant that is forgotten starts at the front again, and so has two turns in some rounds.
_MAX_REMEMBERED_TENANTS = 10_000
# Some events may lack the header on purpose, so a few of them do not show a mistake.
_EVENTS_BEFORE_WARNING = 20
_MIN_NAME_SIMILARITY = 0.75


class _Tenant(NamedTuple):
    subscriber: str
    value_hash: int  # a header can be long


class _Place(NamedTuple):
    queue_key: str
    due_at: dt.datetime


class _HeadHeaders(QueueKey):
    headers: str | None


def has_place(due_at: StoredTime | None) -> bool:
    """Return whether a due time is a place in the line or in front of it."""
    return due_at is not None and utc(due_at) < LINE_END


def place_before_line(queue: QueueRow, now: dt.datetime, index: int) -> dt.datetime:
    """Return the place that keeps the turn of the queue at ``index`` of a claim."""
    due_at = utc(queue["due_at"] or now)
    return due_at if due_at < LINE_START else now - _BEFORE_LINE + index * _MICROSECOND


class FairLines:
    """Changes locked queues in the caller's transaction. Thread-safe."""

    def __init__(self, tables: DurableTables) -> None:
        queues = BatchSql(tables.queues)
        deliveries = BatchSql(tables.deliveries)
        self._find = queues.select(QueueRow, by="queue_key")
        self._move = queues.update("due_at")
        self._headers = deliveries.select(_HeadHeaders, by="queue_key seq", index=QUEUE_INDEX)
        # Each process has its own, because shared ones would need a table.
        self._last_places: collections.OrderedDict[_Tenant, _Place] = collections.OrderedDict()
        self._delayed_since: dict[str, dt.datetime] = {}
        self._events_without_header: collections.Counter[str] = collections.Counter()
        self._checked_subscribers: set[str] = set()
        self._lock = threading.Lock()

    def add(
        self,
        connection: sa.Connection,
        request: ClaimRequest,
        queues: Sequence[QueueRow],
        front: dt.datetime,
    ) -> None:
        """Move up to ``STEP_QUEUES`` unclaimed queues into the line that starts at ``front``."""
        tenants = self._tenants_of(connection, request, queues)
        last_places = self._places_in_line(connection, set(tenants))
        changes = []
        for index, (queue, tenant) in enumerate(zip(queues, tenants, strict=True)):
            previous = max(front, last_places[tenant].due_at) if tenant in last_places else front
            next_round = (previous - LINE_START) // _ROUND + 1
            place = _Place(
                queue["queue_key"], LINE_START + next_round * _ROUND + index * _MICROSECOND
            )
            last_places[tenant] = place
            changes.append(
                {"queue_key": place.queue_key, "due_at": time_text(connection, place.due_at)}
            )
        self._move.execute(connection, changes)
        with self._lock:
            for tenant, place in last_places.items():
                self._last_places[tenant] = place
                self._last_places.move_to_end(tenant)
            while len(self._last_places) > _MAX_REMEMBERED_TENANTS:
                self._last_places.popitem(last=False)

    def delays_claim(self, subscriber: str, now: dt.datetime, *, is_complete: bool) -> bool:
        """Return whether to add more queues first, because another tenant's may be among them."""
        with self._lock:
            since = self._delayed_since.pop(subscriber, now)
            if is_complete or now - since >= _MAX_CLAIM_DELAY:
                return False
            self._delayed_since[subscriber] = since
            return True

    def _tenants_of(
        self, connection: sa.Connection, request: ClaimRequest, queues: Sequence[QueueRow]
    ) -> list[_Tenant]:
        positions = [
            QueuePosition(queue_key=queue["queue_key"], seq=queue["head"]) for queue in queues
        ]
        name = request.fair_by or ""
        headers = {
            head["queue_key"]: _parsed_headers(head["headers"])
            for head in self._headers.fetch(connection, positions)
        }
        self._warn_if_header_is_missing(request.subscriber, name, headers.values())
        values = {key: str(found.get(name, "")) for key, found in headers.items()}
        return [
            _Tenant(request.subscriber, hash(values.get(queue["queue_key"], "")))
            for queue in queues
        ]

    def _warn_if_header_is_missing(
        self, subscriber: str, name: str, events: Collection[Mapping[str, object]]
    ) -> None:
        """Warn once if none of the first events has the header: its name may be misspelled."""
        with self._lock:
            if any(headers.get(name) for headers in events):
                self._checked_subscribers.add(subscriber)
            if subscriber in self._checked_subscribers:
                return
            self._events_without_header[subscriber] += len(events)
            count = self._events_without_header[subscriber]
            if count < _EVENTS_BEFORE_WARNING:
                return
            self._checked_subscribers.add(subscriber)
        _misuse.always("missing-fairness-header").warn(
            "subscriber %r: none of the first %d events has the header %r that fair_by names, so "
            "they all count as one tenant. Unless that is intended, %s",
            subscriber,
            count,
            name,
            _advice_for_missing_header(name, events),
        )

    def _places_in_line(
        self, connection: sa.Connection, tenants: Collection[_Tenant]
    ) -> dict[_Tenant, _Place]:
        """Return the last place of each tenant whose queue is still there.

        The memory alone does not show this: an empty line starts again at ``LINE_START``.
        """
        with self._lock:
            remembered = {
                tenant: self._last_places[tenant]
                for tenant in tenants
                if tenant in self._last_places
            }
        keys = [QueueKey(queue_key=place.queue_key) for place in remembered.values()]
        current = {
            _Place(queue["queue_key"], utc(queue["due_at"]))
            for queue in self._find.fetch(connection, keys)
            if queue["due_at"] is not None
        }
        return {tenant: place for tenant, place in remembered.items() if place in current}


def _parsed_headers(text: str | None) -> Mapping[str, object]:
    try:
        headers = json.loads(text or "{}")
    except TypeError, ValueError:  # the claim dead-letters an unreadable row
        return {}
    return headers if isinstance(headers, dict) else {}


def _advice_for_missing_header(name: str, events: Iterable[Mapping[str, object]]) -> str:
    present = {other.lower(): other for headers in events for other in headers if other != name}
    advice = (
        "set the header with Application.service(headers=...), enqueue or record_event. Events and "
        "jobs that a handler creates inherit it only with "
        f"Application.service(propagate=[{name!r}])"
    )
    if similar := difflib.get_close_matches(name.lower(), present, 1, _MIN_NAME_SIMILARITY):
        return f"write fair_by={present[similar[0]]!r}, which these events have, or {advice}"
    return advice
