"""A consumer: one thread that polls, calls the handlers, and commits what is done.

    start ──▶ poll ──▶ settle ──▶ done ──▶ commit ──┐
               ▲         │ failed                    │
               │         ▼                           │
               │       held: its partition is paused │
               └─────────────────────────────────────┘ close ──▶ commit, leave the group

One thread, so that a rebalance, which the client tells of while it polls, never meets a handler at
work: what is done is committed, and nothing is in hand but what is held back. A partition whose
record failed is paused, and polling goes on: the group would take a silent member for a dead one.
So no more than one record is settled from one poll to the next, however many are due.

One member of a consumer group: it joins, is given partitions and loses them, and leaves.

    join ──▶ assigned ──▶ revoked: what is done is committed, the rest is forgotten
                 │   └──▶ lost: it is another member's already, and forgotten
                 └──▶ leave: what is done is committed, within a bound

The client tells of all that while it is polled, in the thread of its consumer: nothing is in hand
then but what is held back.

What becomes of one received record: done with, or to be tried again, and when.

wait ──▶ handle ──▶ done
           │ failed
           ├──▶ again after a pause, up to the last try
           └──▶ dead letter, confirmed ──▶ done
"""

import logging
import threading
import time
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress

import attrs
from confluent_kafka import Consumer, KafkaError, KafkaException, Message, TopicPartition

from pragmatic_ddd.application.events import (
    Failure,
    Redeliveries,
    report_dead_letter,
    report_failed_try,
)
from pragmatic_ddd_kafka.client import ConnectionTrouble, Properties
from pragmatic_ddd_kafka.errors import KafkaStartError, start_error
from pragmatic_ddd_kafka.messages import Place, ReceivedRecord
from pragmatic_ddd_kafka.offsets import OffsetCommits, PartitionProgress

_logger = logging.getLogger(__name__)


def at_once(_: ReceivedRecord) -> float:
    """Have no record wait."""
    return 0.0


@attrs.frozen(kw_only=True)
class Settlement:
    """Settles records. Never raises.

    Attributes:
        handler: Called with each record; whatever it raises means that it failed.
        bury: Called with a record that is given up; whatever it raises keeps the record.
        redeliveries: When a record is tried again, and when it is given up.
        is_final: Whether an error of the handler makes further tries useless.
        seconds_left: How long a record is to wait before its first try.
    """

    handler: Callable[[ReceivedRecord], None]
    bury: Callable[[ReceivedRecord, Failure], None]
    redeliveries: Redeliveries
    is_final: Callable[[BaseException], bool]
    seconds_left: Callable[[ReceivedRecord], float] = at_once

    def settle(self, record: ReceivedRecord, *, is_due: bool = False) -> float | None:
        """Try a record; return ``None`` when it is done with.

        Args:
            record: It.
            is_due: Whether it has waited already: then it is tried in any case.

        Returns:
            Else the reading of the monotonic clock before which it is not to be tried again.
        """
        seconds = 0.0 if is_due else self.seconds_left(record)
        if seconds > 0:
            return time.monotonic() + seconds
        failure = self.redeliveries.given_up(record.identity) or self._tried(record)
        if failure is not None and not self._buried(record, failure):
            return failure.not_before
        self.redeliveries.settled(record.identity)
        return None

    def forget(self, record: ReceivedRecord) -> None:
        """Forget a record that goes to another consumer: there its tries begin anew."""
        self.redeliveries.settled(record.identity)

    def _tried(self, record: ReceivedRecord) -> Failure | None:
        """Call the handler; return how it failed, if it did."""
        try:
            self.handler(record)
        except BaseException as error:  # noqa: BLE001  # also of one that would end the process
            failure = self.redeliveries.failed(
                record.identity, error, is_final=self.is_final(error)
            )
            if not failure.is_final:
                report_failed_try(_logger, f"record {record.where}", failure, self.redeliveries)
            return failure
        return None

    def _buried(self, record: ReceivedRecord, failure: Failure) -> bool:
        """Make a dead letter of a record that is given up; say whether it is done."""
        if not failure.is_final:
            return False
        try:
            self.bury(record, failure)
        except Exception:
            self.redeliveries.postpone(failure)
            _logger.exception(
                "record %s failed for good and could not be made a dead letter; it blocks its "
                "partition, and will be tried again",
                record.where,
            )
            return False
        report_dead_letter(_logger, f"record {record.where}", failure)
        return True


@attrs.define(eq=False, kw_only=True)
class GroupMembership:
    """What the group is to one consumer, which calls this in one thread at a time.

    Attributes:
        name: The consumer's, for the log.
        settlement: Knows the tries of what is held.
        progress: How far its partitions are.
        commits: Commits what is done.
        trouble: What the client says of its connections.
        is_leaving: Whether it has begun to leave: then nothing more is to be settled.
    """

    name: str
    settlement: Settlement
    progress: PartitionProgress
    commits: OffsetCommits
    trouble: ConnectionTrouble
    is_leaving: bool = attrs.field(default=False, init=False)
    _is_closing: bool = attrs.field(default=False, init=False)

    def join(self, properties: Properties, topics: Sequence[str]) -> Consumer:
        """Return a client that begins to join when it is polled.

        Raises:
            ConfigurationError: The client refuses a property.
            KafkaStartError: It cannot be made.
        """
        callbacks = {"error_cb": self.trouble.note, "on_commit": self.commits.answered}
        try:
            client = Consumer(properties | callbacks)
            client.subscribe(
                list(topics),
                on_assign=self._assigned,
                on_revoke=self._revoked,
                on_lost=self._lost,
            )
        except KafkaException as error:
            raise start_error(error, self.name) from error
        return client

    def leave(self, client: Consumer) -> None:
        """Commit what is done, within a bound, and leave the group; once."""
        if self.is_leaving:
            return
        self.is_leaving = True
        try:
            try:
                self.commits.finish_in_time(client)
            finally:  # also where the client has failed for good, which it says while it is polled
                self._is_closing = True
                client.close()
        except Exception:
            _logger.exception("%s could not leave its group", self.name)

    def _assigned(self, _: Consumer, partitions: Sequence[TopicPartition]) -> None:
        if partitions:
            _logger.info("%s has got %s", self.name, _shown(partitions))

    def _revoked(self, client: Consumer, partitions: Sequence[TopicPartition]) -> None:
        """Commit what is done of partitions that go to another member, and drop the rest."""
        places = [(each.topic, each.partition) for each in partitions]
        if not self._is_closing:  # else it has been done, within a bound
            self.commits.finish(client, places)
        self._forget(client, places)

    def _lost(self, client: Consumer, partitions: Sequence[TopicPartition]) -> None:
        """Drop what is known of partitions that are another member's already."""
        if partitions:
            _logger.warning(
                "%s has lost %s: what is not committed comes again", self.name, _shown(partitions)
            )
        self._forget(client, [(each.topic, each.partition) for each in partitions])

    def _forget(self, client: Consumer, places: Collection[Place]) -> None:
        self.commits.forget(places)
        dropped = self.progress.forget(places)
        for record in dropped:
            self.settlement.forget(record)
        with suppress(KafkaException):
            # Paused, a partition that comes back one day would stand still.
            client.resume([TopicPartition(*place) for place in {each.place for each in dropped}])


def _shown(partitions: Sequence[TopicPartition]) -> str:
    return ", ".join(f"{each.topic}/{each.partition}" for each in partitions)


_GLANCE_SECONDS = 0.1
_PAUSE_AFTER_FAILURE_SECONDS = 1.0
_LEAVE_BOUND_SECONDS = 8.0


@attrs.define(eq=False, kw_only=True)
class KafkaConsumer:
    """Brings the records of topics to a handler, in the order of each partition.

    Attributes:
        properties: What the client is told.
        name: Which one it is, for the log.
        topics: What to consume.
        settlement: What becomes of each record.
    """

    properties: Properties = attrs.field(repr=False)
    name: str
    topics: Sequence[str]
    settlement: Settlement
    _client: Consumer | None = attrs.field(default=None, init=False, repr=False)
    _progress: PartitionProgress = attrs.field(factory=PartitionProgress, init=False)
    _commits: OffsetCommits = attrs.field(init=False)
    _trouble: ConnectionTrouble = attrs.field(init=False)
    _membership: GroupMembership = attrs.field(init=False)
    _is_stopping: threading.Event = attrs.field(factory=threading.Event, init=False)
    _thread: threading.Thread | None = attrs.field(default=None, init=False)
    # Held by whoever uses the client: the thread, but not while a handler is at work, or who did
    # not want to wait for that one any longer.
    _using: threading.Lock = attrs.field(factory=threading.Lock, init=False, repr=False)

    def __attrs_post_init__(self) -> None:
        self._trouble = ConnectionTrouble(self.name)
        self._commits = OffsetCommits(self.name, self._progress)
        self._membership = GroupMembership(
            name=self.name,
            settlement=self.settlement,
            progress=self._progress,
            commits=self._commits,
            trouble=self._trouble,
        )

    def start(self) -> None:
        """Join the group and begin to consume; whether a broker answers shows later.

        Raises:
            ConfigurationError: The client refuses a property.
            KafkaStartError: It cannot be made, or was started before.
        """
        if self._thread is not None:
            raise KafkaStartError(f"{self.name} was started before")
        client = self._membership.join(self.properties, self.topics)
        self._client = client
        self._thread = threading.Thread(
            target=self._work, args=(client,), name=self.name, daemon=True
        )
        self._thread.start()

    def stop(self) -> None:
        """Take no more records. ``close`` waits for what is in hand."""
        self._is_stopping.set()

    def close(self, *, until: float) -> bool:
        """Take no more records, wait for the handler at work, and leave the group.

        What is done is committed; what is not comes again, to another member. A second call does
        nothing.

        Args:
            until: Reading of the monotonic clock at which waiting for the handler ends; leaving
                may take until 8 s after it.

        Returns:
            Whether no handler is at work any more.
        """
        self._is_stopping.set()
        thread, client = self._thread, self._client
        if thread is None or thread is threading.current_thread():  # a handler's own wish
            return True
        thread.join(max(0.0, until - time.monotonic()))
        if thread.is_alive() and client is not None:
            self._leave_beside(client, thread, until=until + _LEAVE_BOUND_SECONDS)
            thread.join(_GLANCE_SECONDS)
        return not thread.is_alive()

    def _work(self, client: Consumer) -> None:
        """Consume until the end. Whatever goes wrong, it goes on."""
        with self._using:
            while not self._is_stopping.is_set():
                try:
                    self._turn(client)
                except BaseException:
                    _logger.exception("%s failed; it goes on", self.name)
                    self._is_stopping.wait(_PAUSE_AFTER_FAILURE_SECONDS)
            self._leave(client)

    def _turn(self, client: Consumer) -> None:
        """Poll; settle one record, if there is one; commit."""
        message = client.poll(self._patience())
        received = None if message is None else self._received(message)
        due = self._progress.due(time.monotonic())
        if received is not None and not self._progress.queue_up(received):
            if due is None:
                self._take(client, received)
            else:
                self._progress.put_off(received, time.monotonic())
        if due is not None:
            self._try_again(client, due)
        if not self._membership.is_leaving:
            self._commits.begin(client, is_idle=message is None)
        if self._trouble.is_fatal:
            self._is_stopping.set()
            _logger.error("%s consumes nothing more: the client says so, see above", self.name)

    def _patience(self) -> float:
        """Return how long to wait for a record: not at all where others wait for a commit."""
        if self._commits.can_begin:
            return 0.0
        next_due = self._progress.next_due()
        if next_due is None:
            return _GLANCE_SECONDS
        return min(_GLANCE_SECONDS, max(0.0, next_due - time.monotonic()))

    def _received(self, message: Message) -> ReceivedRecord | None:
        """Return the record in a message; ``None`` where it is an error."""
        error = message.error()
        if error is not None:
            self._note_error(error)
            return None
        self._trouble.over()
        return ReceivedRecord.of(message)

    def _take(self, client: Consumer, record: ReceivedRecord) -> None:
        """Settle a record that has just come."""
        until = self._settle(record)
        if self._membership.is_leaving:
            return
        if until is None:
            self._progress.done(record)
        else:
            self._hold(client, record, until)

    def _try_again(self, client: Consumer, record: ReceivedRecord) -> None:
        """Settle the first record of a partition that was held."""
        until = self._settle(record, is_due=self._progress.has_waited(record))
        if self._membership.is_leaving:
            return
        if until is not None:
            self._hold(client, record, until)
        elif not self._progress.pass_on(record, time.monotonic()):
            client.resume([_partition_of(record)])

    def _hold(self, client: Consumer, record: ReceivedRecord, until: float) -> None:
        self._progress.hold(record, until)
        client.pause([_partition_of(record)])

    def _settle(self, record: ReceivedRecord, *, is_due: bool = False) -> float | None:
        """Settle a record; whoever does not want to wait for it may use the client meanwhile."""
        self._using.release()
        try:
            return self.settlement.settle(record, is_due=is_due)
        except BaseException:  # it never raises; if it does, the record is not to be lost
            _logger.exception("record %s could not be settled; it is tried again", record.where)
            return time.monotonic() + _PAUSE_AFTER_FAILURE_SECONDS
        finally:
            self._using.acquire()

    def _note_error(self, error: KafkaError) -> None:
        if error.code() == KafkaError._MAX_POLL_EXCEEDED:  # noqa: SLF001 - the client's name
            _logger.error(
                "%s: an event was in hand for longer than kafka.max-poll-interval: the group "
                "has taken the partitions away, and the event comes again",
                self.name,
            )
        else:
            self._trouble.note(error)

    def _leave_beside(self, client: Consumer, thread: threading.Thread, *, until: float) -> None:
        """Leave the group while a handler is at work, or wait until the thread has left."""

        def leave() -> None:
            with self._using:
                if thread.is_alive() and not self._membership.is_leaving:
                    _logger.error(
                        "%s: a handler is still at work; it leaves the group, and the event comes "
                        "again",
                        self.name,
                    )
                self._leave(client)

        helper = threading.Thread(target=leave, name=f"{self.name}, leaving", daemon=True)
        helper.start()
        helper.join(max(0.0, until - time.monotonic()))

    def _leave(self, client: Consumer) -> None:
        self._membership.leave(client)
        self._client = None


def _partition_of(record: ReceivedRecord) -> TopicPartition:
    return TopicPartition(record.topic, record.partition)
