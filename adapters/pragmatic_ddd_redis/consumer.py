"""One member of a consumer group: a worker for each stream of its topics, and its membership.

Working on one stream for a consumer group: in a thread, in order, as long as the lease is held.

wait ──lease──▶ take over ──▶ read ──▶ handle ──▶ acknowledge ──▶ read …
▲                             ▲          │ failed: again after a pause, in place; at last
│                             │          ▼ a dead letter
│                             └── trouble with Redis: what is not acknowledged, again
└── lease lost, or the stream is another member's by now

One try of an entry: subscribers are called, and a failure is counted.

    tried ──▶ handled, or of no interest here
          ──▶ failed: a try is counted; the last one is final
          ──▶ trouble with Redis: raised, nothing is counted

In trouble with Redis no event is at fault, so that it must not cost one a try.

Who belongs to a consumer group, and which of them works on which stream.

Every member says now and then that it is there, and is told who else is. Each counts for itself:

    members a, b, c, in the order of their names;  stream 0 ──▶ a   1 ──▶ b   2 ──▶ c   3 ──▶ a

Members may count differently for a moment. Then a stream is nobody's for that moment: a lease, and
not this count, says who may work on it.
"""

import datetime as dt
import logging
import secrets
import threading
import time
import zlib
from collections.abc import Callable, Mapping, Sequence

import attrs

from pragmatic_ddd.application.events import (
    EventConsumption,
    Failure,
    ReceivedEvent,
    Redeliveries,
    is_final,
    report_dead_letter,
    report_failed_try,
)
from pragmatic_ddd_redis.client import JOIN, Command, RedisConnections
from pragmatic_ddd_redis.dead_letters import DeadLetters
from pragmatic_ddd_redis.delayed_delivery import DelayedCopies
from pragmatic_ddd_redis.errors import NoAnswerError, NotSentError, RefusedCommandError, said
from pragmatic_ddd_redis.messages import StreamEntry
from pragmatic_ddd_redis.reader import Abandoned, StreamLease, StreamReader
from pragmatic_ddd_redis.topology import OWN_KEYS

_logger = logging.getLogger(__name__)

TROUBLES = (NotSentError, NoAnswerError, RefusedCommandError)
"""What is wrong with Redis, and with no entry."""


class AbandonedEntryError(Exception):
    """An entry was in hand each time when a member ended: it may be what ends them."""


@attrs.frozen(kw_only=True)
class EntryTrials:
    """Has entries of one topic handled.

    Attributes:
        topic: The topic.
        group: The consumer group.
        consumption: What entries are to subscribers.
        redeliveries: When an entry is tried again, and when it is given up.
    """

    topic: str
    group: str
    consumption: EventConsumption
    redeliveries: Redeliveries

    def tried(self, entry: StreamEntry, abandoned: Abandoned | None) -> Failure | None:
        """Have an entry handled; return how it failed, if it did.

        Args:
            entry: The entry.
            abandoned: What this member has found in hand of its predecessor.

        Raises:
            Exception: One of ``TROUBLES``: the entry must come again.
        """
        if entry.fields is None:
            _logger.error("%s was deleted before group %s has handled it", entry, self.group)
            return None
        key = key_of(entry)
        deaths = self._deaths(entry, abandoned)
        try:
            self.consumption.handle(
                entry.event_type,
                lambda: self._event(entry, deaths),
                key=key,
                final=bool(deaths) or self.redeliveries.is_last_try(key),
                where=str(entry),
            )
        except TROUBLES:
            raise
        except BaseException as error:  # noqa: BLE001  # a handler cannot end the thread
            failure = self.redeliveries.failed(key, error, is_final=bool(deaths) or is_final(error))
            if not failure.is_final:
                report_failed_try(_logger, entry, failure, self.redeliveries)
            return failure
        return None

    def _event(self, entry: StreamEntry, deaths: int) -> ReceivedEvent:
        if deaths:
            raise AbandonedEntryError(
                f"{deaths} members of {self.group} ended while they had it in hand"
            )
        return entry.event(self.topic)

    def _deaths(self, entry: StreamEntry, abandoned: Abandoned | None) -> int:
        """Return how many members an entry has outlived, where it may be what ends them; else 0.

        One more than there are tries, since a member may have ended before it began.
        """
        if abandoned is None or abandoned.entry_id != entry.id:
            return 0
        deaths = abandoned.deliveries - 1
        return deaths if deaths > self.redeliveries.max_attempts else 0


def key_of(entry: StreamEntry) -> str:
    """Return what an entry's tries are counted by."""
    return f"{entry.stream}/{entry.id.decode()}"


_LONGEST_WAIT = dt.timedelta(milliseconds=500)
_PAUSE_AFTER_TROUBLE_SECONDS = 0.2


@attrs.define(eq=False, kw_only=True)
class StreamWorker:
    """Handles the entries of one stream, one after the other, when it is this member's turn.

    Attributes:
        reader: Reads the stream.
        lease: The right to work on it.
        is_wanted: Whether this member is to work on it; asked again and again.
        seconds_between_tries: Pause before the lease is asked for again.
        trials: Has an entry handled, once.
        redeliveries: When an entry is tried again, and when it is given up.
        dead_letters: Where it goes then.
        delayed: What is brought later; ``None`` where nothing is.
    """

    reader: StreamReader
    lease: StreamLease
    is_wanted: Callable[[], bool]
    seconds_between_tries: float
    trials: EntryTrials
    redeliveries: Redeliveries
    dead_letters: DeadLetters
    delayed: DelayedCopies | None
    _has_taken_over: bool = attrs.field(default=False, init=False)  # since it has the lease
    _abandoned: Abandoned | None = attrs.field(default=None, init=False)
    _handled: set[bytes] = attrs.field(factory=set, init=False)  # and not acknowledged
    _is_in_trouble: bool = attrs.field(default=False, init=False)
    _stopping: threading.Event = attrs.field(factory=threading.Event, init=False, repr=False)
    _thread: threading.Thread | None = attrs.field(default=None, init=False, repr=False)

    @property
    def stream(self) -> str:
        """The stream."""
        return self.reader.stream

    @property
    def group(self) -> str:
        """The consumer group."""
        return self.reader.group

    def start(self) -> None:
        """Begin to work in a thread."""
        self._thread = threading.Thread(
            target=self._work, name=f"redis-stream-{self.stream}", daemon=True
        )
        self._thread.start()

    def stop(self) -> None:
        """Take nothing new in hand, from now on."""
        self._stopping.set()

    def has_ended(self, within_seconds: float) -> bool:
        """Wait for the handler at work; say whether it has returned."""
        if self._thread is None:
            return True
        self._thread.join(max(0.0, within_seconds))
        return not self._thread.is_alive()

    def _work(self) -> None:
        while not self._stopping.is_set():
            try:
                self._take_a_step()
                self._note_recovery()
            except TROUBLES as error:
                self._note_trouble(error)
            except Exception:
                _logger.exception("group %s failed on %s; it goes on", self.group, self.stream)
                self.reader.begin_anew()
        self._release()

    def _take_a_step(self) -> None:
        if not self.lease.is_held:
            self._acquire()
            return
        if not self.is_wanted():
            self._release()
            return
        if not self._has_taken_over:
            self._take_over()
        until_due = None if self.delayed is None else self.delayed.bring(self.stream)
        entries = self.reader.read()
        if entries:
            self._handle_all(entries)
        elif entries is not None:
            self.reader.wait(_LONGEST_WAIT if until_due is None else min(_LONGEST_WAIT, until_due))

    def _acquire(self) -> None:
        if not self.is_wanted() or not self.lease.acquire():
            self._stopping.wait(self.seconds_between_tries)
            return
        self._has_taken_over = False

    def _take_over(self) -> None:
        self._abandoned = self.reader.take_over()
        self._has_taken_over = True
        _logger.info("group %s: this member works on %s", self.group, self.stream)

    def _handle_all(self, entries: list[StreamEntry]) -> None:
        """Handle entries in order; where it has to stop, the rest is read again."""
        for entry in entries:
            if not self._may_go_on() or not self._is_settled(entry):
                self.reader.begin_anew()
                return

    def _may_go_on(self) -> bool:
        return self.lease.is_held and not self._stopping.is_set() and self.is_wanted()

    def _is_settled(self, entry: StreamEntry) -> bool:
        """Handle an entry until it is done with; say whether it is, and the next one may come."""
        key = key_of(entry)
        while entry.id not in self._handled:
            failure = self.redeliveries.given_up(key) or self.trials.tried(entry, self._abandoned)
            if failure is None:
                self._handled.add(entry.id)
            elif failure.is_final and self._is_buried(entry, failure):
                self.redeliveries.settled(key)
                return True
            elif not self._may_go_on_after(failure):
                return False
        self.reader.acknowledge(entry)
        self._handled.discard(entry.id)
        self.redeliveries.settled(key)
        return True

    def _is_buried(self, entry: StreamEntry, failure: Failure) -> bool:
        """Make a dead letter of an entry that is given up; say whether it is done."""
        try:
            is_done = self.dead_letters.bury(entry, failure, self.lease)
        except RefusedCommandError:
            self.redeliveries.postpone(failure)
            _logger.exception(
                "%s failed for good and could not be made a dead letter; it blocks its stream, "
                "and will be tried again",
                entry,
            )
            return False
        if not is_done:
            self.lease.give_up()
            return False
        report_dead_letter(_logger, entry, failure)
        return True

    def _may_go_on_after(self, failure: Failure) -> bool:
        """Wait for the end of a pause; say whether work may go on then."""
        if self._may_go_on():
            self._stopping.wait(max(0.0, failure.not_before - time.monotonic()))
        return self._may_go_on()

    def _release(self) -> None:
        try:
            self.lease.release()
        except (NotSentError, NoAnswerError) as error:
            _logger.info("%s is free when the lease of this member ends: %s", self.stream, error)

    def _note_trouble(self, error: Exception) -> None:
        """Log the beginning of a trouble, not each moment of it; then wait a little."""
        self.reader.begin_anew()
        if not self._is_in_trouble:
            self._is_in_trouble = True
            _logger.warning("group %s cannot read %s now: %s", self.group, self.stream, error)
        self._stopping.wait(_PAUSE_AFTER_TROUBLE_SECONDS)

    def _note_recovery(self) -> None:
        if self._is_in_trouble:
            self._is_in_trouble = False
            _logger.info("group %s reads %s again", self.group, self.stream)


_BEATS_PER_LEASE = 4
_LONGEST_INTERVAL_SECONDS = 1.0
_SECONDS_TO_END = 5.0


@attrs.define(eq=False, kw_only=True)
class GroupMembership:
    """One member of a group: a thread that says that it is there, and renews its leases.

    Attributes:
        connections: The server.
        group: The consumer group.
        topics: What it consumes.
        leases: What is to be renewed, where it is held.
        duration: After which a member that says nothing is taken to be gone.
    """

    connections: RedisConnections
    group: str
    topics: Sequence[str]
    leases: Sequence[StreamLease]
    duration: dt.timedelta
    _name: bytes = attrs.field(factory=lambda: secrets.token_hex(16).encode(), init=False)
    _members: Mapping[str, Sequence[bytes]] = attrs.field(factory=dict, init=False)
    _leaving: threading.Event = attrs.field(factory=threading.Event, init=False, repr=False)
    _thread: threading.Thread | None = attrs.field(default=None, init=False, repr=False)
    _is_in_trouble: bool = attrs.field(default=False, init=False)

    @property
    def interval_seconds(self) -> float:
        """How often it says so, in seconds."""
        return min(self.duration.total_seconds() / _BEATS_PER_LEASE, _LONGEST_INTERVAL_SECONDS)

    def start(self) -> None:
        """Join, and stay until ``leave``."""
        self._say_that_it_is_there()
        self._thread = threading.Thread(
            target=self._stay, name=f"redis-membership-{self.group}", daemon=True
        )
        self._thread.start()

    def leave(self) -> None:
        """Let the others have the streams; leases that are still held expire by themselves."""
        self._leaving.set()
        if self._thread is not None:
            self._thread.join(_SECONDS_TO_END)
        commands: list[Command] = [("ZREM", self._key(topic), self._name) for topic in self.topics]
        try:
            self.connections.exchange(commands)
        except (NotSentError, NoAnswerError) as error:
            _logger.info("a member of %s left without a word to the server: %s", self.group, error)

    def has(self, topic: str, partition: int) -> bool:
        """Say whether a stream is this member's to work on, as far as it knows."""
        members = self._members.get(topic, ())
        if self._name not in members:
            return False
        # Topics begin with different members, so that the first one does not get all of them.
        place = (zlib.crc32(topic.encode()) + partition) % len(members)
        return members[place] == self._name

    def _stay(self) -> None:
        while not self._leaving.wait(self.interval_seconds):
            self._say_that_it_is_there()

    def _say_that_it_is_there(self) -> None:
        try:
            self._beat()
        except Exception:
            _logger.exception("a member of %s could not say that it is there", self.group)

    def _beat(self) -> None:
        milliseconds = int(self.duration.total_seconds() * 1000)
        joining: list[Command] = [
            ("EVAL", JOIN, 1, self._key(topic), self._name, milliseconds) for topic in self.topics
        ]
        renewals = [(lease, lease.renewal()) for lease in self.leases]
        held = [(lease, renewal) for lease, renewal in renewals if renewal is not None]
        try:
            answers = self.connections.exchange(
                [*[renewal.command for _, renewal in held], *joining]
            )
        except (NotSentError, NoAnswerError) as error:
            self._note_trouble(str(error))
            return
        for (lease, renewal), answer in zip(held, answers, strict=False):
            lease.renewed(renewal, answer)
        self._note_members(answers[len(held) :])

    def _note_members(self, answers: Sequence[object]) -> None:
        members: dict[str, Sequence[bytes]] = {}
        for topic, answer in zip(self.topics, answers, strict=True):
            if isinstance(answer, Exception):
                self._note_trouble(said(answer))
                return
            members[topic] = sorted(answer) if isinstance(answer, list) else ()
        self._members = members
        if self._is_in_trouble:
            self._is_in_trouble = False
            _logger.info("a member of %s is heard again", self.group)

    def _note_trouble(self, reason: str) -> None:
        """Log the beginning of a trouble, not each moment of it."""
        if not self._is_in_trouble:
            self._is_in_trouble = True
            _logger.warning(
                "a member of %s cannot say that it is there; unless that ends within %s, others "
                "take over its streams: %s",
                self.group,
                self.duration,
                reason,
            )

    def _key(self, topic: str) -> str:
        return f"{OWN_KEYS}{self.group}:members:{topic}"


@attrs.define(eq=False, kw_only=True)
class GroupConsumer:
    """Consumes for a group, beside other members of it.

    Attributes:
        membership: Says that it is there, and renews the leases of the workers.
        workers: One for each stream; most of the time only some of them have work.
    """

    membership: GroupMembership
    workers: Sequence[StreamWorker]

    def start(self) -> None:
        """Begin to consume what this member gets its share of."""
        self.membership.start()
        for worker in self.workers:
            worker.start()

    def close(self, *, within: dt.timedelta) -> bool:
        """Take nothing new in hand, wait for the handlers at work, leave the group.

        Args:
            within: How long to wait for the handlers.

        Returns:
            Whether all of them have returned. What the others have in hand comes again, once
            their leases have run out.
        """
        for worker in self.workers:
            worker.stop()
        until = time.monotonic() + within.total_seconds()
        at_work = [each for each in self.workers if not each.has_ended(until - time.monotonic())]
        self.membership.leave()
        for worker in at_work:
            _logger.error(
                "group %s: a handler is still at work on %s; its event will come again",
                worker.group,
                worker.stream,
            )
        return not at_work
