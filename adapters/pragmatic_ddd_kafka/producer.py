"""Sends pipelined records, and returns only when each is confirmed or has failed.

No record stays in the client after its call, so none can be sent after its successor. A timed-out
record may still be on the wire. It then arrives before anything sent later on that connection, and
the broker rejects it after anything with a newer producer epoch, which the client raises after
each timeout. After a fatal error or a rejected epoch, the client is replaced.

The broker rejects a whole batch for one invalid record. A second client, created on demand,
therefore resends each rejected record in a batch of its own.
"""

import datetime as dt
import enum
import threading
import time
from collections.abc import Sequence
from functools import partial

import attrs
from confluent_kafka import KafkaError, KafkaException, Message, Producer

from pragmatic_ddd._loggers import get_logger
from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd_kafka.client import ClientErrors, Properties, one_by_one
from pragmatic_ddd_kafka.errors import (
    KafkaStartError,
    NotConfirmedError,
    RejectedBatchError,
    SendError,
    UnreachableError,
    breaks_producer,
    send_error,
    start_error,
)
from pragmatic_ddd_kafka.messages import OutgoingRecord, RecordLocation

_logger = get_logger(__name__)

Result = RecordLocation | KafkaError

_POLL_SECONDS = 0.5
REPORT_SECONDS = 1.0  # the time allowed for delivery reports after a timeout or a purge

_CLOSE_POLL_SECONDS = 0.005


@attrs.define(eq=False)
class Confirmations:
    """Collects the ``count`` delivery reports of one call, by record index."""

    count: int
    _results: dict[int, Result] = attrs.field(factory=dict, init=False)
    _lock: threading.Lock = attrs.field(factory=threading.Lock, init=False)
    # Held until all have arrived. Unlike an Event, a lock survives a signal handler that raises.
    _waiting: threading.Lock = attrs.field(factory=threading.Lock, init=False)

    def __attrs_post_init__(self) -> None:
        if self.count > 0:
            self._waiting.acquire()

    def callback(self, index: int) -> partial[None]:
        """Return the delivery callback for one record."""
        return partial(self._report, index)

    def note(self, index: int, result: Result) -> None:
        """Record a record's first result."""
        with self._lock:
            if index in self._results:
                return
            self._results[index] = result
            is_complete = len(self._results) == self.count
        if is_complete:
            self._waiting.release()

    def wait(self, *, until: float) -> bool:
        """Wait for all results until a monotonic deadline, and return whether they arrived."""
        if not self._waiting.acquire(timeout=max(0.0, until - time.monotonic())):
            return False
        self._waiting.release()
        return True

    def of(self, index: int) -> Result | None:
        """Return a record's result, or ``None`` if it has not arrived."""
        return self._results.get(index)

    def _report(self, index: int, error: KafkaError | None, message: Message) -> None:
        self.note(index, RecordLocation.of(message) if error is None else error)


@attrs.define(eq=False)
class ProducerConnection:
    """One librdkafka producer, and the thread that polls its delivery reports. Thread-safe."""

    properties: Properties = attrs.field(repr=False)
    name: str
    _client: Producer = attrs.field(init=False)
    _errors: ClientErrors = attrs.field(init=False)
    _is_broken: bool = attrs.field(default=False, init=False)
    _is_ended: threading.Event = attrs.field(factory=threading.Event, init=False)

    def __attrs_post_init__(self) -> None:
        self._errors = ClientErrors(self.name)
        try:
            # A method of this object as the callback would create an uncollectable cycle.
            self._client = Producer(self.properties | {"error_cb": self._errors.note})
        except KafkaException as error:
            raise start_error(error, self.name) from error
        threading.Thread(target=self._poll_loop, name=self.name, daemon=True).start()

    @property
    def is_broken(self) -> bool:
        """Whether the client must be replaced."""
        return self._is_broken or self._errors.is_fatal

    def send_all(
        self, records: Sequence[OutgoingRecord], *, until: float
    ) -> list[RecordLocation | SendError]:
        """Send records once and return their results. None is left in the client.

        Args:
            records: Records of different aggregates.
            until: The monotonic deadline. The call returns at most ``REPORT_SECONDS`` later.
        """
        begun = time.monotonic()
        confirmations = Confirmations(len(records))
        for index, record in enumerate(records):
            self._produce(record, index, confirmations)
        if not confirmations.wait(until=until):
            self._purge(confirmations)
        connection_error = self._errors.since(begun)
        return [
            self._read(confirmations.of(index), connection_error) for index in range(len(records))
        ]

    def end(self) -> None:
        """Stop the client and purge its in-flight records."""
        self._is_broken = True
        self._is_ended.set()

    def _produce(self, record: OutgoingRecord, index: int, confirmations: Confirmations) -> None:
        try:
            self._client.produce(
                record.topic,
                record.value,
                record.key,
                partition=record.partition,
                headers=list(record.headers),
                on_delivery=confirmations.callback(index),
            )
        except BufferError:
            confirmations.note(index, KafkaError(KafkaError._QUEUE_FULL))  # noqa: SLF001
        except KafkaException as error:
            confirmations.note(index, error.args[0])

    def _purge(self, confirmations: Confirmations) -> None:
        """Purge the client's queues, because a record that is sent later would be out of order.

        This also fails other threads' in-flight records, which their callers may retry.
        """
        self._client.purge()
        if not confirmations.wait(until=time.monotonic() + REPORT_SECONDS):
            self._is_broken = True
            _logger.error("%s returned no delivery reports and will be replaced", self.name)

    def _read(
        self, result: Result | None, connection_error: str | None
    ) -> RecordLocation | SendError:
        if isinstance(result, RecordLocation):
            self._errors.recovered()
            return result
        if result is None:
            return NotConfirmedError("the client returned no delivery report")
        if breaks_producer(result):
            self._is_broken = True
        return send_error(result, connection_error=connection_error)

    def _poll_loop(self) -> None:
        """Serve delivery reports until the end."""
        while not self._is_ended.is_set():
            self._poll(_POLL_SECONDS)
        self._client.purge()
        self._poll(0)

    def _poll(self, seconds: float) -> None:
        """Serve pending callbacks. The client raises its fatal errors here."""
        try:
            self._client.poll(seconds)
        except Exception as error:
            if isinstance(error, KafkaException):
                self._errors.note(error.args[0])
            else:
                _logger.exception("%s failed", self.name)
            self._is_ended.wait(seconds)


def longest_send(send_timeout: dt.timedelta) -> dt.timedelta:
    """Return the maximum duration of one call, including the wait for delivery reports."""
    return send_timeout + 2 * dt.timedelta(seconds=REPORT_SECONDS)


class _State(enum.Enum):
    NEW = "not started"
    RUNNING = "running"
    CLOSED = "shut down"


@attrs.define(eq=False, kw_only=True)
class KafkaProducer:
    """Sends records with one attempt each. Thread-safe.

    Attributes:
        properties: The librdkafka properties.
        send_timeout: The time allowed for a confirmation, equal to ``message.timeout.ms``.
    """

    properties: Properties = attrs.field(repr=False)
    send_timeout: dt.timedelta
    _state: _State = attrs.field(default=_State.NEW, init=False)
    _connection: ProducerConnection | None = attrs.field(default=None, init=False)
    _alone: ProducerConnection | None = attrs.field(default=None, init=False)
    _in_flight: int = attrs.field(default=0, init=False)
    # Reentrant: a signal handler may close it while the main thread is just using it.
    _lock: threading.RLock = attrs.field(factory=threading.RLock, init=False, repr=False)

    def start(self) -> None:
        """Create the client. The brokers need not be reachable yet. May be retried on failure.

        Raises:
            ConfigurationError: A property is invalid.
            KafkaStartError: The client could not be created.
        """
        with self._lock:
            self._connection = self._connected(self._connection, self.properties, "sends")
            self._state = _State.RUNNING

    def send(self, record: OutgoingRecord) -> RecordLocation:
        """Send one record and wait for its confirmation, or raise a ``SendError``."""
        (result,) = self.send_many([record])
        if isinstance(result, RecordLocation):
            return result
        raise result

    def send_many(self, records: Sequence[OutgoingRecord]) -> list[RecordLocation | SendError]:
        """Send records of different aggregates, and return a location or an error for each."""
        until = time.monotonic() + self.send_timeout.total_seconds() + REPORT_SECONDS
        try:
            connection = self._begin()
        except UnreachableError as error:
            return [error] * len(records)
        try:
            results = connection.send_all(records, until=until)
            return self._send_again_alone(records, results, until=until)
        finally:
            with self._lock:
                self._in_flight -= 1

    def close(self, *, within: dt.timedelta) -> None:
        """Reject new calls, wait for running ones, and disconnect. Idempotent."""
        with self._lock:
            self._state = _State.CLOSED
        deadline = time.monotonic() + within.total_seconds()
        while self._in_flight > 0 and time.monotonic() < deadline:
            time.sleep(_CLOSE_POLL_SECONDS)
        with self._lock:
            for connection in (self._connection, self._alone):
                if connection is not None:
                    connection.end()
            self._connection = self._alone = None

    def _begin(self) -> ProducerConnection:
        with self._lock:
            self._check_running()
            self._connection = self._connected(self._connection, self.properties, "sends")
            self._in_flight += 1
            return self._connection

    def _send_again_alone(
        self,
        records: Sequence[OutgoingRecord],
        results: list[RecordLocation | SendError],
        *,
        until: float,
    ) -> list[RecordLocation | SendError]:
        """Replace each batch rejection with the result of sending that record alone."""
        rejected = [
            index for index, result in enumerate(results) if isinstance(result, RejectedBatchError)
        ]
        again = self._send_alone([records[index] for index in rejected], until=until)
        for index, result in zip(rejected, again, strict=True):
            results[index] = result
        return results

    def _send_alone(
        self, records: Sequence[OutgoingRecord], *, until: float
    ) -> Sequence[RecordLocation | SendError]:
        if not records:
            return ()
        if time.monotonic() >= until:
            error = NotConfirmedError(
                "its batch was rejected, and the timeout expired before it could be sent alone"
            )
            return [error] * len(records)
        try:
            with self._lock:
                self._check_running()
                self._alone = self._connected(
                    self._alone, one_by_one(self.properties), "resends rejected records"
                )
                alone = self._alone
        except UnreachableError as error:
            return [error] * len(records)
        return alone.send_all(records, until=until)

    def _connected(
        self, connection: ProducerConnection | None, properties: Properties, what: str
    ) -> ProducerConnection:
        """Return the connection if it is usable, otherwise a new one."""
        if connection is not None and not connection.is_broken:
            return connection
        if connection is not None:
            connection.end()
            _logger.warning("%s has failed; replacing it with a new producer", connection.name)
        client = properties["client.id"]
        try:
            return ProducerConnection(properties, f"Kafka producer of {client} that {what}")
        except (ConfigurationError, KafkaStartError) as error:
            if self._state is _State.NEW:
                raise
            raise UnreachableError(str(error)) from error

    def _check_running(self) -> None:
        if self._state is not _State.RUNNING:
            raise UnreachableError(f"the producer is {self._state.value}")
