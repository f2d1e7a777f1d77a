"""The producer: many records under way at once, each answered before its call returns.

    NEW ──start──▶ RUNNING ──close──▶ CLOSED

A call returns when each of its records is confirmed or has failed, and leaves none behind in the
client: so no record can be sent after its call, when its successor may be on its way. What was
given up may still arrive, from the wire; it arrives before anything that is sent later on the
same connection, and the broker refuses it after anything that was sent with a newer epoch.

A broker refuses a batch for the sake of one record in it. So what was refused is sent again, each
record in a batch of its own, by a second client that is made when it is needed first.

One producer of librdkafka, and the thread that hears what it answers.

send_all ──produce──▶ client ──▶ broker
   ▲                    │ delivery reports
   └── Confirmations ◀──┴── this object's thread

It ends where its numbers do not fit the broker's any more (a fatal error, an epoch that the broker
does not take): a new one begins with a new number. Until then its epoch, raised by the client
whenever a record was given up, has the broker refuse what is left on the wire of an old one.
"""

import datetime as dt
import enum
import logging
import threading
import time
from collections.abc import Sequence
from functools import partial

import attrs
from confluent_kafka import KafkaError, KafkaException, Message, Producer

from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd_kafka.client import ConnectionTrouble, Properties, one_by_one
from pragmatic_ddd_kafka.errors import (
    KafkaStartError,
    NotConfirmedError,
    RefusedBatchError,
    SendError,
    UnreachableError,
    send_error,
    spoils_producer,
    start_error,
)
from pragmatic_ddd_kafka.messages import Delivery, OutgoingRecord

_logger = logging.getLogger(__name__)

Answer = Delivery | KafkaError


@attrs.define(eq=False)
class Confirmations:
    """What has come, by the place of the record in its call.

    Attributes:
        count: How many are waited for.
    """

    count: int
    _answers: dict[int, Answer] = attrs.field(factory=dict, init=False)
    _lock: threading.Lock = attrs.field(factory=threading.Lock, init=False)
    # Held until all are there. A lock of C: a signal handler that raises leaves it as it was.
    _waiting: threading.Lock = attrs.field(factory=threading.Lock, init=False)

    def __attrs_post_init__(self) -> None:
        if self.count > 0:
            self._waiting.acquire()

    def callback(self, place: int) -> "partial[None]":
        """Return what the client is to call with the delivery report of one record."""
        return partial(self._report, place)

    def note(self, place: int, answer: Answer) -> None:
        """Note the answer to one record; only the first counts."""
        with self._lock:
            if place in self._answers:
                return
            self._answers[place] = answer
            are_all_there = len(self._answers) == self.count
        if are_all_there:
            self._waiting.release()

    def are_there(self, *, until: float) -> bool:
        """Wait for all answers; say whether they are there.

        Args:
            until: Reading of the monotonic clock at which waiting ends.
        """
        if not self._waiting.acquire(timeout=max(0.0, until - time.monotonic())):
            return False
        self._waiting.release()
        return True

    def of(self, place: int) -> Answer | None:
        """Return the answer to one record; ``None`` where none has come."""
        return self._answers.get(place)

    def _report(self, place: int, error: KafkaError | None, message: Message) -> None:
        self.note(place, Delivery.of(message) if error is None else error)


_GLANCE_SECONDS = 0.5
REPORT_SECONDS = 1.0
"""How long delivery reports may take to come, after a timeout or a purge."""


@attrs.define(eq=False)
class ProducerConnection:
    """Sends records and waits for their reports; safe to use from many threads.

    Attributes:
        properties: What the client is told.
        name: Which one it is, for the log.
    """

    properties: Properties = attrs.field(repr=False)
    name: str
    _client: Producer = attrs.field(init=False)
    _trouble: ConnectionTrouble = attrs.field(init=False)
    _is_spoiled: bool = attrs.field(default=False, init=False)
    _is_ended: threading.Event = attrs.field(factory=threading.Event, init=False)

    def __attrs_post_init__(self) -> None:
        self._trouble = ConnectionTrouble(self.name)
        try:
            # Not a method of this object: it would keep the client, which keeps it, for ever.
            self._client = Producer(self.properties | {"error_cb": self._trouble.note})
        except KafkaException as error:
            raise start_error(error, self.name) from error
        threading.Thread(target=self._hear, name=self.name, daemon=True).start()

    @property
    def is_spoiled(self) -> bool:
        """Whether it can send nothing more."""
        return self._is_spoiled or self._trouble.is_fatal

    def send_all(
        self, records: Sequence[OutgoingRecord], *, until: float
    ) -> list[Delivery | SendError]:
        """Send records, once; return when each has its answer. None is left in the client.

        Args:
            records: No two of which have the same aggregate.
            until: Reading of the monotonic clock at which waiting for them ends; it returns at
                most ``REPORT_SECONDS`` later.
        """
        begun = time.monotonic()
        confirmations = Confirmations(len(records))
        for place, record in enumerate(records):
            self._hand_over(record, place, confirmations)
        if not confirmations.are_there(until=until):
            self._give_up(confirmations)
        trouble = self._trouble.since(begun)
        return [self._read(confirmations.of(place), trouble) for place in range(len(records))]

    def end(self) -> None:
        """Send nothing more; what is still under way is given up."""
        self._is_spoiled = True
        self._is_ended.set()

    def _hand_over(self, record: OutgoingRecord, place: int, confirmations: Confirmations) -> None:
        try:
            self._client.produce(
                record.topic,
                record.value,
                record.key,
                headers=list(record.headers),
                on_delivery=confirmations.callback(place),
            )
        except BufferError:
            confirmations.note(place, KafkaError(KafkaError._QUEUE_FULL))  # noqa: SLF001
        except KafkaException as error:
            confirmations.note(place, error.args[0])

    def _give_up(self, confirmations: Confirmations) -> None:
        """Have the client forget what it still has: sent later, it would come out of its turn.

        What other threads have under way is forgotten, too, and may be tried again.
        """
        self._client.purge()
        if not confirmations.are_there(until=time.monotonic() + REPORT_SECONDS):
            self._is_spoiled = True
            _logger.error("%s does not answer; a new one takes its place", self.name)

    def _read(self, answer: Answer | None, trouble: str | None) -> Delivery | SendError:
        if isinstance(answer, Delivery):
            self._trouble.over()
            return answer
        if answer is None:
            return NotConfirmedError("the client gave no answer")
        if spoils_producer(answer):
            self._is_spoiled = True
        return send_error(answer, trouble=trouble)

    def _hear(self) -> None:
        """Serve delivery reports until the end."""
        while not self._is_ended.is_set():
            self._poll(_GLANCE_SECONDS)
        self._client.purge()
        self._poll(0)

    def _poll(self, seconds: float) -> None:
        """Serve what there is; the client raises a fatal error here, whenever it hears of it."""
        try:
            self._client.poll(seconds)
        except Exception as error:
            if isinstance(error, KafkaException):
                self._trouble.note(error.args[0])
            else:
                _logger.exception("%s failed", self.name)
            self._is_ended.wait(seconds)


_KAFKA_PRODUCER_GLANCE_SECONDS = 0.005


def longest_send(send_timeout: dt.timedelta) -> dt.timedelta:
    """Return the upper bound of one call: the timeout, and the time that reports may take."""
    return send_timeout + 2 * dt.timedelta(seconds=REPORT_SECONDS)


class _State(enum.Enum):
    NEW = "not started"
    RUNNING = "running"
    CLOSED = "shut down"


@attrs.define(eq=False, kw_only=True)
class KafkaProducer:
    """Sends records, once each, from any number of threads.

    Attributes:
        properties: What the client is told.
        send_timeout: How long the brokers may take to confirm; the client's ``message.timeout.ms``.
    """

    properties: Properties = attrs.field(repr=False)
    send_timeout: dt.timedelta
    _state: _State = attrs.field(default=_State.NEW, init=False)
    _connection: ProducerConnection | None = attrs.field(default=None, init=False)
    _alone: ProducerConnection | None = attrs.field(default=None, init=False)
    _in_flight: int = attrs.field(default=0, init=False)
    # Reentrant: a signal handler may close it while the main thread is just using it.
    _lock: "threading.RLock" = attrs.field(factory=threading.RLock, init=False, repr=False)

    def start(self) -> None:
        """Begin to connect; whether a broker answers shows later.

        Raises:
            ConfigurationError: The client refuses a property; it may be started again.
            KafkaStartError: It cannot be made now; it may be started again.
        """
        with self._lock:
            self._connection = self._connected(self._connection, self.properties, "sends")
            self._state = _State.RUNNING

    def send(self, record: OutgoingRecord) -> Delivery:
        """Send one record; return when it is confirmed.

        Raises:
            RefusedMessageError: It can never be sent; it was not.
            RefusedTopicError: The broker does not take it on this topic.
            UnreachableError: The brokers cannot be reached.
            NotConfirmedError: It may or may not have been stored.
        """
        (answer,) = self.send_many([record])
        if isinstance(answer, Delivery):
            return answer
        raise answer

    def send_many(self, records: Sequence[OutgoingRecord]) -> list[Delivery | SendError]:
        """Send records, no two of one aggregate; return for each where it lies, or its error."""
        until = time.monotonic() + self.send_timeout.total_seconds() + REPORT_SECONDS
        try:
            connection = self._begin()
        except UnreachableError as error:
            return [error] * len(records)
        try:
            answers = connection.send_all(records, until=until)
            return self._send_again_alone(records, answers, until=until)
        finally:
            with self._lock:
                self._in_flight -= 1

    def close(self, *, within: dt.timedelta) -> None:
        """Refuse new calls, wait for those at work, disconnect. A second call does nothing."""
        with self._lock:
            self._state = _State.CLOSED
        deadline = time.monotonic() + within.total_seconds()
        while self._in_flight > 0 and time.monotonic() < deadline:
            time.sleep(_KAFKA_PRODUCER_GLANCE_SECONDS)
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
        answers: list[Delivery | SendError],
        *,
        until: float,
    ) -> list[Delivery | SendError]:
        """Return the answers; of what was refused as part of a batch, those to itself alone."""
        refused = [
            place for place, answer in enumerate(answers) if isinstance(answer, RefusedBatchError)
        ]
        again = self._send_alone([records[place] for place in refused], until=until)
        for place, answer in zip(refused, again, strict=True):
            answers[place] = answer
        return answers

    def _send_alone(
        self, records: Sequence[OutgoingRecord], *, until: float
    ) -> Sequence[Delivery | SendError]:
        if not records:
            return ()
        if time.monotonic() >= until:
            error = NotConfirmedError(
                "refused with its batch, and no time was left to send it alone"
            )
            return [error] * len(records)
        try:
            with self._lock:
                self._check_running()
                self._alone = self._connected(
                    self._alone, one_by_one(self.properties), "is asked again"
                )
                alone = self._alone
        except UnreachableError as error:
            return [error] * len(records)
        return alone.send_all(records, until=until)

    def _connected(
        self, connection: ProducerConnection | None, properties: Properties, what: str
    ) -> ProducerConnection:
        """Return a connection that is there, or a new one in place of one that is spoiled."""
        if connection is not None and not connection.is_spoiled:
            return connection
        if connection is not None:
            connection.end()
            _logger.warning("Kafka: %s ends; a new producer takes its place", connection.name)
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
