"""A consumer thread that polls, calls the handlers, and commits offsets.

Rebalance callbacks run inside ``poll`` on the same thread, so they never overlap with a handler.
When a record fails, its partition is paused for the backoff while polling continues, because the
group removes a consumer that stops polling. For the same reason, at most one record is handled
between two polls.
"""

import logging
import threading
import time
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress

import attrs
from confluent_kafka import Consumer, KafkaError, KafkaException, Message, TopicPartition

from pragmatic_ddd.application.events.retries import RetryingHandler
from pragmatic_ddd.application.health import ComponentHealth, consumer_health
from pragmatic_ddd_kafka.client import ClientErrors, Properties
from pragmatic_ddd_kafka.errors import KafkaStartError, start_error
from pragmatic_ddd_kafka.messages import PartitionId, ReceivedRecord
from pragmatic_ddd_kafka.offsets import OffsetCommits, PartitionProgress

_logger = logging.getLogger(__name__)

_POLL_SECONDS = 0.1
_ERROR_BACKOFF_SECONDS = 1.0
_LEAVE_BOUND_SECONDS = 8.0


@attrs.frozen(kw_only=True)
class RecordHandler:
    """Adds the wait of delayed copies to ``RetryingHandler``.

    Attributes:
        retries: Handles, retries and dead-letters records.
        seconds_left: Returns how long a record must wait before its first attempt.
    """

    retries: RetryingHandler[ReceivedRecord]
    seconds_left: Callable[[ReceivedRecord], float] | None = None

    def settle(self, record: ReceivedRecord, *, is_due: bool = False) -> float | None:
        """Return the monotonic time of the record's next attempt, or ``None`` to commit it.

        Args:
            record: The record.
            is_due: Whether it has already waited, so that its delay is not checked again.
        """
        seconds = 0.0 if is_due or self.seconds_left is None else self.seconds_left(record)
        if seconds > 0:
            return time.monotonic() + seconds
        failure = self.retries.attempt(record)
        return None if failure is None else failure.not_before

    def forget(self, record: ReceivedRecord) -> None:
        """Drop the attempt count of a record whose partition was reassigned."""
        self.retries.redeliveries.settled(record.identity)


@attrs.define(eq=False, kw_only=True)
class GroupMembership:
    """Joins and leaves the group, and handles rebalances. Not thread-safe.

    Attributes:
        name: The consumer's name, for the log.
        handler: Holds the attempt counts of failed records.
        progress: The state of the assigned partitions.
        commits: Commits offsets.
        errors: The client's connection errors.
        is_leaving: Whether ``leave`` was called, after which no record may be handled.
    """

    name: str
    handler: RecordHandler
    progress: PartitionProgress
    commits: OffsetCommits
    errors: ClientErrors
    is_leaving: bool = attrs.field(default=False, init=False)
    _is_closing: bool = attrs.field(default=False, init=False)

    def join(self, properties: Properties, topics: Sequence[str]) -> Consumer:
        """Create a client, which joins the group when it is polled.

        Raises:
            ConfigurationError: A property is invalid.
            KafkaStartError: The client could not be created.
        """
        callbacks = {"error_cb": self.errors.note, "on_commit": self.commits.on_commit}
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
        """Commit the handled records, in bounded time, and leave the group. Idempotent."""
        if self.is_leaving:
            return
        self.is_leaving = True
        try:
            try:
                self.commits.finish_in_time(client)
            finally:  # polling raises if the client has had a fatal error
                self._is_closing = True
                client.close()
        except Exception:
            _logger.exception("%s could not leave its group", self.name)

    def _assigned(self, _: Consumer, partitions: Sequence[TopicPartition]) -> None:
        if partitions:
            _logger.info("%s was assigned %s", self.name, _describe(partitions))

    def _revoked(self, client: Consumer, partitions: Sequence[TopicPartition]) -> None:
        """Commit the handled records of revoked partitions, and drop the others."""
        partition_ids = [(each.topic, each.partition) for each in partitions]
        if not self._is_closing:  # leave() has already committed
            self.commits.finish(client, partition_ids)
        self._forget(client, partition_ids)

    def _lost(self, client: Consumer, partitions: Sequence[TopicPartition]) -> None:
        """Drop the state of partitions that already belong to another consumer."""
        if partitions:
            _logger.warning(
                "%s has lost %s; uncommitted records will be redelivered",
                self.name,
                _describe(partitions),
            )
        self._forget(client, [(each.topic, each.partition) for each in partitions])

    def _forget(self, client: Consumer, partition_ids: Collection[PartitionId]) -> None:
        self.commits.forget(partition_ids)
        dropped = self.progress.forget(partition_ids)
        for record in dropped:
            self.handler.forget(record)
        with suppress(KafkaException):
            # A paused partition would still be paused if it is assigned again.
            client.resume(
                [
                    TopicPartition(*partition_id)
                    for partition_id in {each.partition_id for each in dropped}
                ]
            )


def _describe(partitions: Sequence[TopicPartition]) -> str:
    return ", ".join(f"{each.topic}/{each.partition}" for each in partitions)


@attrs.define(eq=False, kw_only=True)
class KafkaConsumer:
    """Delivers the records of some topics to a handler, in partition order."""

    properties: Properties = attrs.field(repr=False)
    name: str
    topics: Sequence[str]
    handler: RecordHandler
    _client: Consumer | None = attrs.field(default=None, init=False, repr=False)
    _progress: PartitionProgress = attrs.field(factory=PartitionProgress, init=False)
    _commits: OffsetCommits = attrs.field(init=False)
    _errors: ClientErrors = attrs.field(init=False)
    _membership: GroupMembership = attrs.field(init=False)
    _is_stopping: threading.Event = attrs.field(factory=threading.Event, init=False)
    _thread: threading.Thread | None = attrs.field(default=None, init=False)
    # Guards the client. Released while a handler runs, so that close() can leave the group.
    _client_lock: threading.Lock = attrs.field(factory=threading.Lock, init=False, repr=False)

    def __attrs_post_init__(self) -> None:
        self._errors = ClientErrors(self.name)
        self._commits = OffsetCommits(self.name, self._progress)
        self._membership = GroupMembership(
            name=self.name,
            handler=self.handler,
            progress=self._progress,
            commits=self._commits,
            errors=self._errors,
        )

    def check_health(self) -> ComponentHealth:
        """Return whether the consumer's thread is alive."""
        # The client reports a lost connection, but not its recovery while the topics are idle.
        return consumer_health(self._thread, is_reconnecting=False)

    def start(self) -> None:
        """Start the consumer thread. The brokers need not be reachable yet.

        Raises:
            ConfigurationError: A property is invalid.
            KafkaStartError: The client could not be created, or the consumer is already started.
        """
        if self._thread is not None:
            raise KafkaStartError(f"{self.name} is already started")
        client = self._membership.join(self.properties, self.topics)
        self._client = client
        self._thread = threading.Thread(
            target=self._work, args=(client,), name=self.name, daemon=True
        )
        self._thread.start()

    def stop(self) -> None:
        """Stop after the current record. ``close`` waits for it."""
        self._is_stopping.set()

    def close(self, *, until: float) -> bool:
        """Wait for the running handler, commit, and leave the group. Idempotent.

        Args:
            until: The monotonic deadline for the handler. Leaving may take 8 s longer.

        Returns:
            Whether the handler finished. Uncommitted records are redelivered to another consumer.
        """
        self._is_stopping.set()
        thread, client = self._thread, self._client
        if thread is None or thread is threading.current_thread():  # called by a handler
            return True
        thread.join(max(0.0, until - time.monotonic()))
        if thread.is_alive() and client is not None:
            self._force_leave(client, thread, until=until + _LEAVE_BOUND_SECONDS)
            thread.join(_POLL_SECONDS)
        return not thread.is_alive()

    def _work(self, client: Consumer) -> None:
        """Consume until stopped. Errors are logged and retried."""
        with self._client_lock:
            while not self._is_stopping.is_set():
                try:
                    self._step(client)
                except BaseException:
                    _logger.exception("%s failed; retrying", self.name)
                    self._is_stopping.wait(_ERROR_BACKOFF_SECONDS)
            self._leave(client)

    def _step(self, client: Consumer) -> None:
        """Poll; settle one record, if there is one; commit."""
        message = client.poll(self._poll_timeout())
        received = None if message is None else self._received(message)
        due = self._progress.due(time.monotonic())
        if received is not None and not self._progress.queue_up(received):
            if due is None:
                self._take(client, received)
            else:
                self._progress.defer(received, time.monotonic())
        if due is not None:
            self._try_again(client, due)
        if not self._membership.is_leaving:
            self._commits.begin(client, is_idle=message is None)
        if self._errors.is_fatal:
            self._is_stopping.set()
            _logger.error(
                "%s has stopped after a fatal client error; see the previous log entry", self.name
            )

    def _poll_timeout(self) -> float:
        """Return the poll timeout, which is zero if offsets are ready to commit."""
        if self._commits.can_begin:
            return 0.0
        next_due = self._progress.next_due()
        if next_due is None:
            return _POLL_SECONDS
        return min(_POLL_SECONDS, max(0.0, next_due - time.monotonic()))

    def _received(self, message: Message) -> ReceivedRecord | None:
        """Return the polled record, or ``None`` if the client returned an error."""
        error = message.error()
        if error is not None:
            self._note_error(error)
            return None
        self._errors.recovered()
        return ReceivedRecord.of(message)

    def _take(self, client: Consumer, record: ReceivedRecord) -> None:
        """Handle a newly polled record."""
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
        elif not self._progress.advance(record, time.monotonic()):
            client.resume([_partition_of(record)])

    def _hold(self, client: Consumer, record: ReceivedRecord, until: float) -> None:
        self._progress.hold(record, until)
        client.pause([_partition_of(record)])

    def _settle(self, record: ReceivedRecord, *, is_due: bool = False) -> float | None:
        """Handle a record, without holding the client's lock."""
        self._client_lock.release()
        try:
            return self.handler.settle(record, is_due=is_due)
        except BaseException:  # an unexpected error must not lose the record
            _logger.exception("record %s caused an unexpected error; retrying", record.where)
            return time.monotonic() + _ERROR_BACKOFF_SECONDS
        finally:
            self._client_lock.acquire()

    def _note_error(self, error: KafkaError) -> None:
        if error.code() == KafkaError._MAX_POLL_EXCEEDED:  # noqa: SLF001 - the client's name
            _logger.error(
                "%s: a handler ran for longer than kafka.max-poll-interval, so the partitions were "
                "reassigned and the event will be redelivered; raise the setting if necessary",
                self.name,
            )
        else:
            self._errors.note(error)

    def _force_leave(self, client: Consumer, thread: threading.Thread, *, until: float) -> None:
        """Leave the group although a handler is running, or wait for the thread to leave it."""

        def leave() -> None:
            with self._client_lock:
                if thread.is_alive() and not self._membership.is_leaving:
                    _logger.error(
                        "%s: a handler is still running; leaving the group, so its event will be "
                        "redelivered",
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
