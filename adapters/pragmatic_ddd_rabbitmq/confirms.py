"""Publisher confirms: tracks in-flight messages on the connection that all threads share.

::

    sent ──▶ acked ────────────────▶ Confirmation
         ──▶ returned, then acked ─▶ UnroutableError
         ──▶ nacked ───────────────▶ NotConfirmedError

RabbitMQ returns an unroutable message and then acks it, so returns are recorded until the ack.
A confirmation that arrives after its timeout is kept for the retry, which then sends no duplicate.
"""

import datetime as dt
import itertools
import math
import threading
import time
from collections import OrderedDict
from collections.abc import Callable, Iterable
from typing import Any, Final

import attrs

from pragmatic_ddd._loggers import get_logger
from pragmatic_ddd_rabbitmq.client import BrokerLink
from pragmatic_ddd_rabbitmq.errors import (
    LinkLostError,
    NotConfirmedError,
    NotConnectedError,
    RejectedMessageError,
    SendError,
    UnroutableError,
)
from pragmatic_ddd_rabbitmq.messages import Identity, OutgoingMessage, identity_of, publish_content
from pragmatic_ddd_rabbitmq.transport import AmqpChannel

_logger = get_logger(__name__)

_MAX_LATE_CONFIRMATIONS: Final = 10_000
_LATE_SECONDS: Final = 600.0  # covers the outbox's backoff; a later replay is sent again
_NACKED: Final = (
    "RabbitMQ sent basic.nack: a queue is full or could not store the message; see the broker's log"
)

Prepare = Callable[[AmqpChannel, str], None]

_CHUNK_BYTES: Final = 64 * 1024
_LOST_AFTER_SECONDS: Final = 600.0

Connect = Callable[[str, float], BrokerLink]

CLOSED: Final = "the publisher has been shut down"

_NEW: Final = "the publisher has not been started"


@attrs.frozen
class Confirmation:
    """Confirms that every bound queue has accepted a message.

    Attributes:
        delivery_tag: The message's sequence number on its channel.
        connection: The connection name, as shown by the broker's management tools.
    """

    delivery_tag: int
    connection: str


@attrs.define(eq=False)
class Call:
    """A ``publish`` call that is waiting for results.

    Attributes:
        missing: The number of outstanding results.
        changed: Set when all results have arrived, or when this call must become the reader.
        thread: The id of the waiting thread.
    """

    missing: int = 0
    changed: threading.Event = attrs.field(factory=threading.Event)
    thread: int = attrs.field(factory=threading.get_ident)

    def take(self, publication: Publication) -> None:
        """Add a publication to those that this call waits for."""
        if publication.result is None and publication.call is not self:
            publication.call = self
            self.missing += 1

    def record_result(self) -> None:
        """Record that one result has arrived."""
        self.missing -= 1
        if not self.missing:
            self.changed.set()


@attrs.define(eq=False)
class Publication:
    """One in-flight message.

    Attributes:
        message: The message.
        identity: Unique among the in-flight messages.
        sent_at: When it was written to the connection, on the monotonic clock.
        result: The result, or ``None`` until the broker responds.
        call: The waiting call, or ``None`` after a timeout.
    """

    message: OutgoingMessage
    identity: Identity
    result: Confirmation | SendError | None = None
    call: Call | None = None
    sent_at: float = attrs.field(default=0.0, init=False)


@attrs.define(eq=False)
class Confirms:
    """The in-flight publications of the named connection's channel. Not thread-safe."""

    connection: str
    _last_tag: int = attrs.field(default=0, init=False)
    _in_flight: dict[int, Publication] = attrs.field(factory=dict, init=False)
    _tags: dict[Identity, int] = attrs.field(factory=dict, init=False)
    _returned: dict[Identity, str] = attrs.field(factory=dict, init=False)
    _late: OrderedDict[Identity, tuple[float, Publication]] = attrs.field(
        factory=OrderedDict, init=False
    )

    def sent(self, publication: Publication) -> None:
        """Record a written message. The broker assigns delivery tags in the same order."""
        self._last_tag += 1
        publication.sent_at = time.monotonic()
        self._in_flight[self._last_tag] = publication
        self._tags[publication.identity] = self._last_tag

    def earlier_attempt(self, identity: Identity) -> Publication | None:
        """Return an earlier attempt of this message that is in flight or was confirmed late."""
        tag = self._tags.get(identity)
        if tag is not None:
            return self._in_flight[tag]
        if not self._late:
            return None
        confirmed_at, publication = self._late.pop(identity, (0.0, None))
        return publication if time.monotonic() < confirmed_at + _LATE_SECONDS else None

    def oldest_sent_at(self) -> float:
        """Return when the oldest in-flight message was sent, or infinity if there is none."""
        return next((publication.sent_at for publication in self._in_flight.values()), math.inf)

    def acked(self, tag: int, multiple: bool) -> None:  # noqa: FBT001  # called by py-amqp
        """Handle ``basic.ack``."""
        for acked_tag in self._up_to(tag) if multiple else (tag,):
            self._settle(acked_tag, is_confirmed=True)

    def nacked(self, tag: int, multiple: bool) -> None:  # noqa: FBT001  # called by py-amqp
        """Handle ``basic.nack``."""
        for nacked_tag in self._up_to(tag) if multiple else (tag,):
            self._settle(nacked_tag, is_confirmed=False)

    def returned(self, identity: Identity, reason: str) -> None:
        """Handle ``basic.return``."""
        if identity in self._tags:
            self._returned[identity] = reason

    def __len__(self) -> int:
        return len(self._in_flight)

    def __contains__(self, publication: Publication) -> bool:
        return publication in self._in_flight.values()

    def _up_to(self, tag: int) -> list[int]:
        """Return the in-flight tags up to and including ``tag``, in order."""
        return list(itertools.takewhile(lambda sent_tag: sent_tag <= tag, self._in_flight))

    def _settle(self, tag: int, *, is_confirmed: bool) -> None:
        publication = self._in_flight.pop(tag, None)
        if publication is None:
            return
        identity = publication.identity
        self._tags.pop(identity, None)
        reason = self._returned.pop(identity, None)
        if reason is not None:
            publication.result = _unroutable(publication.message, reason)
        elif is_confirmed:
            publication.result = Confirmation(tag, self.connection)
        else:
            publication.result = NotConfirmedError(_NACKED)
        if publication.call is not None:
            publication.call.record_result()
        elif is_confirmed and reason is None:
            self._keep(publication)

    def _keep(self, publication: Publication) -> None:
        self._late[publication.identity] = time.monotonic(), publication
        while len(self._late) > _MAX_LATE_CONFIRMATIONS:
            self._late.popitem(last=False)


def _unroutable(message: OutgoingMessage, reason: str) -> UnroutableError:
    return UnroutableError(
        f"returned, {reason}: no queue is bound to exchange {message.exchange!r} for routing key "
        f"{message.routing_key!r}; start the service that subscribes to it, or bind a queue"
    )


@attrs.define(eq=False, kw_only=True)
class PublishingLink:
    """A connection in confirm mode, with its in-flight messages. Not thread-safe.

    Attributes:
        link: The connection.
        prepare: Declares an exchange if necessary, without waiting for the response.
        reader: The call that currently reads responses for all calls, if any.
        waiting: The calls that wait for the reader.
    """

    link: BrokerLink
    prepare: Prepare
    reader: Call | None = attrs.field(default=None, init=False)
    waiting: set[Call] = attrs.field(factory=set, init=False)
    _confirms: Confirms = attrs.field(init=False)
    _prepared: set[str] = attrs.field(factory=set, init=False)
    _timed_out_at: float = attrs.field(default=0.0, init=False)

    def __attrs_post_init__(self) -> None:
        self._confirms = Confirms(self.link.name)

    def begin(self, deadline: float) -> None:
        """Enable publisher confirms, or raise ``LinkLostError``."""
        with self.link.synchronous(deadline) as channel:
            channel.events["basic_ack"].add(self._confirms.acked)
            channel.events["basic_nack"].add(self._confirms.nacked)
            channel.events["basic_return"].add(self._note_return)
            channel.confirm_select()

    @property
    def is_usable(self) -> bool:
        """Whether the connection is still open."""
        return self.link.failure is None

    @property
    def in_flight(self) -> int:
        """The number of in-flight messages."""
        return len(self._confirms)

    def is_only_in_flight(self, publication: Publication) -> bool:
        """Return whether this is the only in-flight message, and so the cause of any rejection."""
        return self.in_flight == 1 and publication in self._confirms

    def check(self) -> None:
        """Check that a message sent now could be confirmed.

        Raises:
            NotConnectedError: The broker has blocked the connection, or has sent nothing since a
                confirmation timed out.
        """
        reason = self.link.blocked_reason
        if reason is not None:
            raise NotConnectedError(f"RabbitMQ has blocked publishing: {reason}")
        if self.in_flight and self.link.transport.last_received < self._timed_out_at:
            seconds = time.monotonic() - self.link.transport.last_received
            raise NotConnectedError(f"RabbitMQ has been silent for {seconds:.1f} s")

    def publish(self, message: OutgoingMessage) -> Publication:
        """Buffer a message. ``poll`` sends it and reads the response.

        A message that is still in flight from an earlier attempt is not sent again, so no
        duplicate can arrive after its successors.

        Returns:
            The publication. It already has a result if the message is invalid.

        Raises:
            OSError: The connection is lost.
        """
        identity = message.identity
        earlier = self._confirms.earlier_attempt(identity)
        if earlier is not None:
            return earlier
        publication = Publication(message, identity)
        try:
            content = publish_content(message, frame_max_bytes=self.link.frame_max_bytes)
        except RejectedMessageError as error:
            publication.result = error
            return publication
        if message.exchange not in self._prepared:
            self.prepare(self.link.channel, message.exchange)
            self._prepared.add(message.exchange)
        self.link.channel.publish(message.exchange, message.routing_key, content)
        self._confirms.sent(publication)
        transport = self.link.transport
        if transport.unsent_bytes > _CHUNK_BYTES:
            transport.flush()  # the broker works while the next ones are encoded
        return publication

    def poll(self) -> None:
        """Perform non-blocking I/O. If another call is the reader, only write."""
        if self.reader is None:
            self.link.poll()
            self._close_if_stalled()
        else:
            self.link.push()
            if self.link.transport.unsent_bytes:
                self.link.transport.wake()  # the reader must also wait for writability
        if not self.is_usable:
            self.wake_all()

    def wake_all(self) -> None:
        """Wake all waiting calls."""
        for call in self.waiting:
            call.changed.set()

    def wake_next(self) -> None:
        """Wake one waiting call to become the reader, if there is none."""
        if self.reader is None:
            for call in self.waiting:
                call.changed.set()
                return

    def record_timeout(self, publications: Iterable[Publication]) -> None:
        """Record a timeout. The publications stay in flight."""
        self._timed_out_at = time.monotonic()
        for publication in publications:
            publication.call = None

    def _close_if_stalled(self) -> None:
        """Close a live connection that never confirms, so that its messages can be resent."""
        begun = max(self._confirms.oldest_sent_at(), self.link.unblocked_at)
        seconds = time.monotonic() - begun
        if seconds > _LOST_AFTER_SECONDS:
            self.link.fail(LinkLostError(f"no confirmation for {seconds:.0f} s"))

    def _note_return(
        self,
        error: Exception,
        exchange: str,
        routing_key: str,
        message: Any,  # noqa: ANN401  # py-amqp is untyped
    ) -> None:
        properties = message.properties
        identity = identity_of(
            exchange,
            routing_key,
            properties.get("message_id", ""),
            properties.get("application_headers") or {},
        )
        self._confirms.returned(identity, str(getattr(error, "reply_text", error)))


@attrs.define(eq=False, kw_only=True)
class SharedLink:
    """Opens the shared connection on demand and keeps it alive while idle. Thread-safe.

    Attributes:
        connect: Opens a connection, given its purpose and a deadline.
        prepare: Declares an exchange before its first use on a connection.
        connect_timeout: The time allowed for connecting.
        heartbeat: The AMQP heartbeat interval.
        changed: Must be held while the connection is used, and is notified on every change.
            Reentrant, because a signal handler may close the publisher during a call.
    """

    connect: Connect
    prepare: Prepare
    connect_timeout: dt.timedelta
    heartbeat: dt.timedelta
    changed: threading.Condition = attrs.field(factory=threading.Condition, init=False, repr=False)
    _link: PublishingLink | None = attrs.field(default=None, init=False)
    _closed_reason: str | None = attrs.field(default=_NEW, init=False)
    _connecting_thread: int | None = attrs.field(default=None, init=False)
    _connecting_until: float = attrs.field(default=0.0, init=False)
    _failed_attempts: int = attrs.field(default=0, init=False)
    _last_failure: str = attrs.field(default="", init=False)
    _end: threading.Event = attrs.field(factory=threading.Event, init=False, repr=False)

    def start(self) -> None:
        """Start the heartbeat thread. The connection is opened on first use."""
        with self.changed:
            self._closed_reason = None
        threading.Thread(target=self._keep_alive, name="rabbitmq-heartbeat", daemon=True).start()

    def check_open(self) -> None:
        """Raise ``NotConnectedError`` before the start and after the shutdown."""
        if self._closed_reason is not None:
            raise NotConnectedError(self._closed_reason)

    def usable(self, deadline: float) -> PublishingLink:
        """Return the connection. If there is none, one thread connects while the others wait.

        Raises:
            NotConnectedError: Connecting failed or timed out, or publishing is blocked.
        """
        with self.changed:
            attempts = self._failed_attempts
            while True:
                self.check_open()
                link = self._live_link()
                if link is not None:
                    link.check()
                    return link
                if self._failed_attempts != attempts:
                    raise NotConnectedError(self._last_failure)
                now = time.monotonic()
                # Ctrl-C can leave a stale thread id here. That thread ignores it, and the others
                # do so once the connection attempt is overdue.
                if (
                    self._connecting_thread in (None, threading.get_ident())
                    or now >= self._connecting_until
                ):
                    self._connecting_thread = threading.get_ident()
                    self._connecting_until = now + 2 * self.connect_timeout.total_seconds()
                    break
                if now >= deadline:
                    raise NotConnectedError("another thread is still connecting")
                self.changed.wait(min(deadline, self._connecting_until) - now)
        return self._connected()

    def open_link(self, purpose: str, deadline: float) -> PublishingLink:
        """Open a new connection in confirm mode, or raise ``LinkLostError``."""
        opened = PublishingLink(link=self.connect(purpose, deadline), prepare=self.prepare)
        opened.begin(deadline)
        return opened

    def mark_closed(self) -> bool:
        """Reject further use, or return ``False`` if already closed. Requires ``changed``."""
        if self._closed_reason == CLOSED:
            return False
        self._closed_reason = CLOSED
        self._end.set()
        return True

    def detach(self) -> PublishingLink | None:
        """Hand the connection, if any, to the caller to close. Requires ``changed``."""
        link, self._link = self._link, None
        return link

    def _live_link(self) -> PublishingLink | None:
        """Poll the connection, and return it if it is still open."""
        link = self._link
        if link is not None:
            link.poll()
            if not link.is_usable:
                self._link = link = None
        return link

    def _connected(self) -> PublishingLink:
        """Connect, without the lock, for every thread that waits."""
        opened: PublishingLink | None = None
        failure = "connecting was interrupted"
        try:
            timeout_at = time.monotonic() + self.connect_timeout.total_seconds()
            opened = self.open_link("publisher", timeout_at)
        except LinkLostError as error:
            failure = str(error)
            raise NotConnectedError(failure) from error
        finally:
            with self.changed:
                if self._connecting_thread == threading.get_ident():
                    self._connecting_thread = None
                if opened is None:
                    self._failed_attempts += 1
                    self._last_failure = failure
                elif self._closed_reason is not None:
                    opened.link.fail(LinkLostError(self._closed_reason))
                elif self._link is not None and self._link.is_usable:
                    # A signal handler or another thread has connected in the meantime.
                    opened.link.fail(LinkLostError("superseded by another connection"))
                    opened = self._link
                else:
                    self._link = opened
                self.changed.notify_all()
        _logger.info("%s is connected", opened.link.name)
        self.check_open()
        return opened

    def _keep_alive(self) -> None:
        """Exchange heartbeats until the publisher is closed."""
        while not self._end.wait(self.heartbeat.total_seconds() / 4):
            try:
                with self.changed:
                    lost = None if self._link is None else self._link.link
                    if self._live_link() is not None:
                        lost = None
            except Exception:
                _logger.exception("the publisher's heartbeat failed; retrying")
            else:
                if lost is not None:
                    _logger.warning("connection %s was lost: %s", lost.name, lost.failure)
