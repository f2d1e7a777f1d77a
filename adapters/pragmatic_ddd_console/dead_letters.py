"""The dead letters of the outbox, the consumers and a subscriber: list, confirm, act."""

import contextlib
import datetime as dt
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from http import HTTPStatus
from typing import Any, NamedTuple

import attrs
from starlette.exceptions import HTTPException
from starlette.responses import Response

from pragmatic_ddd._loggers import get_logger
from pragmatic_ddd._plain_text import short_repr
from pragmatic_ddd.ports import ConsumerDeadLetter, OutboxEntry, OutboxStatus
from pragmatic_ddd.ports.deliveries import DeliveryStatus
from pragmatic_ddd_app import Application
from pragmatic_ddd_app.dead_letters import ConsumerDeadLetters
from pragmatic_ddd_console.rendering import Routes, Visit, bad_request
from pragmatic_ddd_console.text import decoded_id, digest, shortened
from pragmatic_ddd_console.workers import Workers
from pragmatic_ddd_sqlalchemy.deliveries.selection import BLOCKING, UNFINISHED
from pragmatic_ddd_sqlalchemy.operations import (
    DeadLetterSummary,
    DeliveryEntry,
    DeliveryOperations,
    MessageFilter,
    OutboxOperations,
    SubscriberOperations,
    group_by_error,
)
from pragmatic_ddd_sqlalchemy.operations.status_counts import count_by_status

_audit = get_logger("pragmatic_ddd.console.audit")

MAX_REASON_LENGTH = 500
_MAX_LETTERS = 5000
_MAX_SELECTED = 100
_MAX_READ_SECONDS = 10
_MAX_ERROR_LENGTH = 4000
_IDS_PER_LOG_LINE = 100


@attrs.frozen
class Listing:
    """Dead letters, whether there may be more, and the consumer group that they belong to."""

    letters: Sequence[DeadLetterSummary]
    is_truncated: bool = False
    group: str | None = None


class Change(NamedTuple):
    """The result of an action.

    Attributes:
        changed: The number of messages that it has changed.
        already: The number that were in the requested state before.
        at: The database's time after it, for a replay.
    """

    changed: int
    already: int
    at: dt.datetime | None = None


@attrs.frozen
class OutboxSide:
    """The FAILED messages of the outbox. The methods block."""

    operations: OutboxOperations
    name = "outbox"
    actions = ("replay", "skip")
    detail_path = "/message"

    def read(self, where: MessageFilter) -> Listing:
        """Return the first dead letters that match."""
        letters = self.operations.dead_letters(where, limit=_MAX_LETTERS + 1)
        return Listing(letters[:_MAX_LETTERS], len(letters) > _MAX_LETTERS)

    def find(self, ids: Sequence[str]) -> Listing:
        """Return those of the messages that are dead letters."""
        return Listing(
            [
                _entry_summary(entry, entry.created_at)
                for entry in map(self.operations.store.find, ids)
                if entry is not None and entry.status is OutboxStatus.FAILED
            ]
        )

    def change(self, action: str, ids: Sequence[str], actor: str, reason: str) -> Change:
        """Run an action."""
        if action == "skip":
            changed = self.operations.skip(ids, by=actor, reason=reason)
            at = None
        else:
            changed = self.operations.replay(ids)
            at = self.operations.database_time()
        store = self.operations.store
        counts = count_by_status(store, store.table, ids)
        return Change(changed, _already(action, counts, changed), at)


@attrs.frozen
class SubscriberSide:
    """The FAILED deliveries of a subscriber. The methods block.

    Unless ``only_failed`` is set, ids also select pending and running deliveries.
    """

    subscriber: Callable[[], DeliveryOperations]
    operations: SubscriberOperations
    now: Callable[[], dt.datetime]
    only_failed: bool = True
    name = "subscriber"
    actions = ("replay", "skip")
    detail_path = "/subscriber/message"

    def read(self, where: MessageFilter) -> Listing:
        """Return the first dead letters that match."""
        subscriber = self.subscriber()
        letters = subscriber.dead_letters(where, limit=_MAX_LETTERS + 1)
        return Listing(letters[:_MAX_LETTERS], len(letters) > _MAX_LETTERS, subscriber.group)

    def find(self, ids: Sequence[str]) -> Listing:
        """Return those of the messages that the action can change."""
        statuses = BLOCKING if self.only_failed else UNFINISHED
        subscriber = self.subscriber()
        letters = [
            _entry_summary(
                entry, entry.status_at if entry.status is DeliveryStatus.FAILED else None
            )
            for entry in map(subscriber.find, ids)
            if entry is not None and entry.status in statuses
        ]
        return Listing(letters, group=subscriber.group)

    def change(self, action: str, ids: Sequence[str], actor: str, reason: str) -> Change:
        """Run an action."""
        subscriber = self.subscriber()
        if action == "skip":
            changed = subscriber.skip(ids, by=actor, reason=reason, only_failed=self.only_failed)
            at = None
        else:
            changed = subscriber.replay(ids)
            at = self.now()
        counts = count_by_status(
            self.operations.store,
            self.operations.tables.deliveries,
            ids,
            consumer_group=subscriber.group,
            subscriber=subscriber.name,
        )
        return Change(changed, _already(action, counts, changed), at)


@attrs.frozen
class ConsumerSide:
    """The dead letters of an application's consumer group. The methods block."""

    app: Application[Any] | None
    _lock: threading.Lock = attrs.field(factory=threading.Lock, init=False)
    name = "consumers"
    actions = ("redrive", "discard")
    detail_path = "/dead-letters/consumers/letter"

    def read(self, where: MessageFilter) -> Listing:
        """Return the first dead letters that match; none and no group without a queue."""
        queue = None if self.app is None else self.app.dead_letters
        if queue is None:
            return Listing([])
        found: list[DeadLetterSummary] = []
        deadline = None
        with contextlib.closing(queue.read(where)) as letters:
            for letter in letters:
                deadline = deadline or time.monotonic() + _MAX_READ_SECONDS  # once connected
                if len(found) == _MAX_LETTERS or time.monotonic() > deadline:
                    return Listing(found, is_truncated=True, group=queue.group)
                found.append(_summary(letter))
        return Listing(found, group=queue.group)

    def find(self, ids: Sequence[str]) -> Listing:
        """Return those of the dead letters that are still in the queue."""
        queue, missing, found = self.queue(), set(ids), []
        with contextlib.closing(queue.read()) as letters:
            for letter in letters:
                if letter.id in missing:
                    missing.remove(letter.id)
                    found.append(_summary(letter))
                if not missing:
                    break
        return Listing(found, group=queue.group)

    def change(self, action: str, ids: Sequence[str], actor: str, reason: str) -> Change:
        """Run an action."""
        queue = self.queue()
        with self._lock:  # the two requests of a double click would each send a copy
            changed = queue.discard(ids) if action == "discard" else queue.redrive(ids)
        return Change(changed, len(ids) - changed)

    @property
    def obstacle(self) -> str | None:
        """What the application's event manager lacks to read its broker's dead letters."""
        return None if self.app is None else self.app.internals.dead_letter_obstacle()

    def queue(self) -> ConsumerDeadLetters:
        """Return the queue, or raise ``HTTPException`` if there is none."""
        queue = None if self.app is None else self.app.dead_letters
        if queue is None:
            problem = "Consumer dead letters need an application with a broker and a group."
            if self.obstacle is not None:
                problem = f"The broker's dead letters cannot be read: {self.obstacle}."
            raise HTTPException(HTTPStatus.NOT_FOUND, problem)
        return queue


@attrs.frozen
class DeadLetterPages:
    """The pages of one side. An action takes only the ids that its confirmation page listed."""

    side: OutboxSide | SubscriberSide | ConsumerSide
    workers: Workers

    def routes(self) -> Routes:
        """Return the pages by method and path."""
        routes: Routes = {
            ("GET", self._path): self.workers.page(self._list),
            ("GET", f"{self._path}/confirm"): self.workers.page(self._confirm),
            ("POST", f"{self._path}/confirm"): self._act,
        }
        if isinstance(side := self.side, ConsumerSide):
            routes["GET", side.detail_path] = self.workers.page(
                lambda visit: self._letter(side, visit)
            )
        return routes

    @property
    def _path(self) -> str:
        return f"/dead-letters/{self.side.name}"

    def _list(self, visit: Visit) -> Response:
        listing = self.side.read(visit.message_filter())
        groups = group_by_error(listing.letters)
        return visit.render(
            "dead_letters", side=self.side, path=self._path, listing=listing, groups=groups
        )

    def _letter(self, side: ConsumerSide, visit: Visit) -> Response:
        letter_id = visit.query("id")
        letter = side.queue().find(letter_id) if letter_id else None
        if letter is None:
            problem = (
                f"The queue has no dead letter {short_repr(letter_id)}. It may have been resolved."
            )
            raise HTTPException(HTTPStatus.NOT_FOUND, problem)
        return visit.render("letter", letter=letter)

    def _confirm(self, visit: Visit) -> Response:
        visit.check_writable()
        action, where = self._action(visit.query("action")), visit.message_filter()
        ids = _ids(visit.request.query_params.getlist("id"), _MAX_SELECTED)
        group = visit.query("group")
        if not ids and not group:
            return visit.redirect(self._path, selected="none", **visit.filter_query)
        listing = self.side.find(ids) if ids else self.side.read(where)
        letters = listing.letters
        if not ids and group != "all":
            groups = group_by_error(letters)
            letters = next(
                (candidate.letters for candidate in groups if digest(candidate.pattern) == group),
                (),
            )
        chosen = [letter for letter in letters if action != "redrive" or letter.problem is None]
        aggregates = Counter(
            (letter.aggregate_type, letter.aggregate_id) for letter in listing.letters
        )
        touched = {(letter.aggregate_type, letter.aggregate_id) for letter in letters}
        return visit.render_form(
            "confirm",
            side=self.side,
            path=self._path,
            action=action,
            listing=listing,
            letters=chosen,
            excluded=len(letters) - len(chosen),
            left_behind=sum(aggregates[aggregate] for aggregate in touched) - len(letters),
            max_reason_length=MAX_REASON_LENGTH,
        )

    async def _act(self, visit: Visit) -> Response:
        action = self._action(visit.form.get("action", ""))
        ids = _ids(visit.form.get("ids", "").split(), _MAX_LETTERS)
        reason = visit.form.get("reason", "").strip()
        if not ids:
            raise bad_request("No dead letter is selected.")
        if len(reason) > MAX_REASON_LENGTH or (action == "skip" and not reason):
            raise bad_request(f"A skip needs a reason of 1 to {MAX_REASON_LENGTH} characters.")
        change = await self.workers.change(lambda: self._audited(visit, action, ids, reason))
        result = {
            "done": action,
            "changed": change.changed,
            "already": change.already or None,
            "of": len(ids),
            "at": change.at and change.at.isoformat(),
        }
        if visit.query("back") == "job":
            return visit.redirect("/message", id=ids[0], **visit.scope, **result)
        if len(ids) == 1 and not isinstance(self.side, ConsumerSide):
            return visit.redirect(self.side.detail_path, id=ids[0], **result)
        return visit.redirect(self._path, **visit.filter_query, **result)

    def _audited(self, visit: Visit, action: str, ids: Sequence[str], reason: str) -> Change:
        with audit(visit, action, self.side.name) as log:
            for start in range(0, len(ids), _IDS_PER_LOG_LINE):  # first, in case the process dies
                part = ids[start : start + _IDS_PER_LOG_LINE]
                log(f"requested for {part!r}" + (reason and f", reason {reason!r}"))
            change = self.side.change(action, ids, visit.actor, reason)
            log(f"changed {change.changed} of {len(ids)} {visit.noun}s")
        return change

    def _action(self, action: str) -> str:
        if action not in self.side.actions:
            raise bad_request(
                f"action must be {' or '.join(self.side.actions)}, got {short_repr(action)}"
            )
        return action


@contextlib.contextmanager
def audit(visit: Visit, action: str, side: str) -> Iterator[Callable[[str], None]]:
    """Yield a function that writes to the audit log, and log the action's failure."""
    _audit.disabled = False  # by default, dictConfig and fileConfig disable existing loggers
    if visit.scope:
        side += " {subscriber!r} of {consumer_group!r}".format_map(visit.scope)
    client = visit.request.client
    what = f"{action} ({side}) by {visit.actor!r} from {client and client.host!r}"
    try:
        yield lambda text: _audit.warning("%s: %s", what, text)
    except Exception as error:
        _audit.warning("%s: failed with %s", what, type(error).__name__)
        raise


def _already(action: str, counts: Counter[str], changed: int) -> int:
    """After a replay, a message that is not skipped has had its new attempt, or will have it."""
    skipped = counts[DeliveryStatus.SKIPPED]
    as_requested = skipped if action == "skip" else counts.total() - skipped
    return max(as_requested - changed, 0)


def _entry_summary(entry: OutboxEntry | DeliveryEntry, at: dt.datetime | None) -> DeadLetterSummary:
    return DeadLetterSummary(
        id=entry.message.message_id,
        message_id=entry.message.message_id,
        event_type=entry.message.event_type,
        aggregate_type=entry.message.aggregate_type,
        aggregate_id=entry.message.aggregate_id,
        error=entry.last_error or "",
        at=at,
    )


def _ids(encoded: Sequence[str], limit: int) -> list[str]:
    if len(encoded) > limit:
        raise bad_request(f"Select at most {limit:,} dead letters, got {len(encoded):,}.")
    try:
        return list(dict.fromkeys(map(decoded_id, encoded)))
    except ValueError:
        raise bad_request("An id is malformed. Select the dead letters again.") from None


def _summary(letter: ConsumerDeadLetter) -> DeadLetterSummary:
    # Any producer can write these headers, so their length is bounded here.
    return DeadLetterSummary(
        id=letter.id,
        message_id=shortened(letter.message_id),
        event_type=shortened(letter.event_type),
        aggregate_type=shortened(letter.aggregate_type),
        aggregate_id=shortened(letter.aggregate_id),
        error=shortened(letter.error, _MAX_ERROR_LENGTH),
        at=letter.failed_at,
        problem=letter.problem and shortened(letter.problem),
    )
