"""What is under way on a confirming channel, and what the broker says of it.

    sent(publication) ──▶ acked ───────────────▶ Confirmation
                      ──▶ returned, then acked ─▶ UndeliverableError
                      ──▶ nacked ──────────────▶ NotConfirmedError

A message that no queue is bound for is returned, and then confirmed like any other. The return
comes first, so that a confirmation means what it says once returns are remembered.

A confirmation that comes when nobody waits for it any more is kept for a while: the next try of
that message takes it, and no copy is sent.

The one connection that all threads publish on: the first who needs it makes it for all.

    none ──thread 1 connects, 2 and 3 wait for it──▶ made ──used by all──▶ lost ──▶ none

It is made when there is something to publish, and again once it is lost. A thread of its own,
mostly idle, keeps it alive while nobody publishes.
"""

import datetime as dt
import itertools
import logging
import math
import threading
import time
from collections import OrderedDict
from collections.abc import Callable, Iterable
from typing import Any, Final

import attrs

from pragmatic_ddd_rabbitmq.client import BrokerLink
from pragmatic_ddd_rabbitmq.errors import (
    LinkLostError,
    NotConfirmedError,
    NotConnectedError,
    RefusedMessageError,
    SendError,
    UndeliverableError,
)
from pragmatic_ddd_rabbitmq.messages import Identity, OutgoingMessage, identity_of, publish_content
from pragmatic_ddd_rabbitmq.transport import AmqpChannel

_logger = logging.getLogger(__name__)

_MOST_LATE: Final = 10_000
_LATE_SECONDS: Final = 600.0  # longer than an outbox waits between tries; a replay is no retry
_NACKED: Final = (
    "RabbitMQ says no (basic.nack): a queue is full, or could not store it; see the broker's log"
)


@attrs.frozen
class Confirmation:
    """RabbitMQ's word that every bound queue has a message.

    Attributes:
        delivery_tag: Its number on its channel.
        connection: Name of the connection, as the broker's own tools show it.
    """

    delivery_tag: int
    connection: str


@attrs.define(eq=False)
class Call:
    """Somebody who waits for answers.

    Attributes:
        missing: How many have not come.
        changed: Set when there is something to look at: all are there, or it has to read.
        thread: Number of the thread that waits.
    """

    missing: int = 0
    changed: threading.Event = attrs.field(factory=threading.Event)
    thread: int = attrs.field(factory=threading.get_ident)

    def take(self, publication: "Publication") -> None:
        """Wait for the answer to a publication, too."""
        if publication.answer is None and publication.call is not self:
            publication.call = self
            self.missing += 1

    def answered(self) -> None:
        """Note that one answer has come."""
        self.missing -= 1
        if not self.missing:
            self.changed.set()


@attrs.define(eq=False)
class Publication:
    """One message under way.

    Attributes:
        message: What was sent.
        identity: What no other message under way has.
        sent_at: Reading of the monotonic clock when it was handed to the connection.
        answer: What the broker says of it; ``None`` as long as it says nothing.
        call: Who waits for the answer; ``None`` if nobody does any more.
    """

    message: OutgoingMessage
    identity: Identity
    answer: Confirmation | SendError | None = None
    call: Call | None = None
    sent_at: float = attrs.field(default=0.0, init=False)


@attrs.define(eq=False)
class Confirms:
    """The publications of one channel. Its user calls it from one thread at a time.

    Attributes:
        connection: Name of the connection.
    """

    connection: str
    _last_tag: int = attrs.field(default=0, init=False)
    _under_way: dict[int, Publication] = attrs.field(factory=dict, init=False)
    _tags: dict[Identity, int] = attrs.field(factory=dict, init=False)
    _returned: dict[Identity, str] = attrs.field(factory=dict, init=False)
    _late: OrderedDict[Identity, tuple[float, Publication]] = attrs.field(
        factory=OrderedDict, init=False
    )

    def sent(self, publication: Publication) -> None:
        """Note that a message was handed to the connection; the broker counts in this order."""
        self._last_tag += 1
        publication.sent_at = time.monotonic()
        self._under_way[self._last_tag] = publication
        self._tags[publication.identity] = self._last_tag

    def earlier_try(self, identity: Identity) -> Publication | None:
        """Return the publication of the same message that is under way, or confirmed too late."""
        tag = self._tags.get(identity)
        if tag is not None:
            return self._under_way[tag]
        if not self._late:
            return None
        confirmed_at, publication = self._late.pop(identity, (0.0, None))
        return publication if time.monotonic() < confirmed_at + _LATE_SECONDS else None

    def waits_since(self) -> float:
        """Return when the oldest one was sent, by the monotonic clock; infinity without any."""
        return next((each.sent_at for each in self._under_way.values()), math.inf)

    def acked(self, tag: int, multiple: bool) -> None:  # noqa: FBT001  # as AMQP calls it
        """Take ``basic.ack``."""
        for each in self._up_to(tag) if multiple else (tag,):
            self._settle(each, is_confirmed=True)

    def nacked(self, tag: int, multiple: bool) -> None:  # noqa: FBT001  # as AMQP calls it
        """Take ``basic.nack``."""
        for each in self._up_to(tag) if multiple else (tag,):
            self._settle(each, is_confirmed=False)

    def returned(self, identity: Identity, reason: str) -> None:
        """Take ``basic.return``."""
        if identity in self._tags:
            self._returned[identity] = reason

    def __len__(self) -> int:
        return len(self._under_way)

    def __contains__(self, publication: Publication) -> bool:
        return publication in self._under_way.values()

    def _up_to(self, tag: int) -> list[int]:
        """Return the tags up to one, in the order in which they were sent."""
        return list(itertools.takewhile(lambda each: each <= tag, self._under_way))

    def _settle(self, tag: int, *, is_confirmed: bool) -> None:
        publication = self._under_way.pop(tag, None)
        if publication is None:
            return
        identity = publication.identity
        self._tags.pop(identity, None)
        reason = self._returned.pop(identity, None)
        if reason is not None:
            publication.answer = _unroutable(publication.message, reason)
        elif is_confirmed:
            publication.answer = Confirmation(tag, self.connection)
        else:
            publication.answer = NotConfirmedError(_NACKED)
        if publication.call is not None:
            publication.call.answered()
        elif is_confirmed and reason is None:
            self._keep(publication)

    def _keep(self, publication: Publication) -> None:
        self._late[publication.identity] = time.monotonic(), publication
        while len(self._late) > _MOST_LATE:
            self._late.popitem(last=False)


def _unroutable(message: OutgoingMessage, reason: str) -> UndeliverableError:
    return UndeliverableError(
        f"returned, {reason}: no queue is bound to exchange {message.exchange!r} for routing key "
        f"{message.routing_key!r}; subscribe to it, or bind a queue"
    )


Prepare = Callable[[AmqpChannel, str], None]

_PIECE_BYTES: Final = 64 * 1024
_LOST_AFTER_SECONDS: Final = 600.0


@attrs.define(eq=False, kw_only=True)
class PublishingLink:
    """Publishes messages and remembers those that are under way.

    Its user calls it from one thread at a time, as it does ``link``.

    Attributes:
        link: The connection.
        prepare: Makes sure of an exchange, or does nothing, without waiting for an answer.
        reader: Who waits for what comes, and will read for all; ``None`` if nobody does.
        waiting: Who waits for the reader.
    """

    link: BrokerLink
    prepare: Prepare
    reader: Call | None = attrs.field(default=None, init=False)
    waiting: set[Call] = attrs.field(factory=set, init=False)
    _confirms: Confirms = attrs.field(init=False)
    _prepared: set[str] = attrs.field(factory=set, init=False)
    _given_up_at: float = attrs.field(default=0.0, init=False)

    def __attrs_post_init__(self) -> None:
        self._confirms = Confirms(self.link.name)

    def begin(self, deadline: float) -> None:
        """Have the channel confirm what is published on it.

        Raises:
            LinkLostError: It does not, or not in time.
        """
        with self.link.asking(deadline) as channel:
            channel.events["basic_ack"].add(self._confirms.acked)
            channel.events["basic_nack"].add(self._confirms.nacked)
            channel.events["basic_return"].add(self._note_return)
            channel.confirm_select()

    @property
    def is_usable(self) -> bool:
        """Whether it has not been lost."""
        return self.link.failure is None

    @property
    def unsettled(self) -> int:
        """How many messages are under way."""
        return len(self._confirms)

    def is_alone_under_way(self, publication: Publication) -> bool:
        """Say whether this one is under way and no other: a refusal can only be its own."""
        return self.unsettled == 1 and publication in self._confirms

    def check(self) -> None:
        """Return if there is a point in publishing now.

        Raises:
            NotConnectedError: The broker takes nothing, or has given no sign of life since a
                confirmation did not come: what were sent now would only wait behind that.
        """
        reason = self.link.reason_of_block
        if reason is not None:
            raise NotConnectedError(f"RabbitMQ takes no messages now: {reason}")
        if self.unsettled and self.link.transport.last_received < self._given_up_at:
            seconds = time.monotonic() - self.link.transport.last_received
            raise NotConnectedError(f"RabbitMQ has been silent for {seconds:.1f} s")

    def publish(self, message: OutgoingMessage) -> Publication:
        """Put a message on its way; ``turn`` sends it and takes the answer.

        One that is under way since an earlier try is not sent again: its answer is awaited. So
        no copy can arrive after what is published once this one is confirmed.

        Returns:
            The publication, with an answer already if the message can never be sent.

        Raises:
            OSError: The connection is lost.
        """
        identity = message.identity
        earlier = self._confirms.earlier_try(identity)
        if earlier is not None:
            return earlier
        publication = Publication(message, identity)
        try:
            content = publish_content(message, frame_max_bytes=self.link.frame_max_bytes)
        except RefusedMessageError as error:
            publication.answer = error
            return publication
        if message.exchange not in self._prepared:
            self.prepare(self.link.channel, message.exchange)
            self._prepared.add(message.exchange)
        self.link.channel.publish(message.exchange, message.routing_key, content)
        self._confirms.sent(publication)
        transport = self.link.transport
        if transport.unsent_bytes > _PIECE_BYTES:
            transport.flush()  # the broker works while the next ones are encoded
        return publication

    def turn(self) -> None:
        """Do what can be done now; leave what has come to the reader, if there is one."""
        if self.reader is None:
            self.link.turn()
            self._give_up_what_is_lost()
        else:
            self.link.push()
            if self.link.transport.unsent_bytes:
                self.link.transport.wake()  # so that the reader waits for room, too
        if not self.is_usable:
            self.wake_all()

    def wake_all(self) -> None:
        """Have everybody who waits look at what has happened."""
        for call in self.waiting:
            call.changed.set()

    def wake_next(self) -> None:
        """Have one of those who wait read, if nobody does."""
        if self.reader is None:
            for call in self.waiting:
                call.changed.set()
                return

    def give_up_waiting(self, publications: Iterable[Publication]) -> None:
        """Note that nobody waits any more; they stay under way."""
        self._given_up_at = time.monotonic()
        for publication in publications:
            publication.call = None

    def _give_up_what_is_lost(self) -> None:
        """End the connection where an answer does not come, though the broker is alive.

        What was under way on it can be sent again then, instead of being waited for.
        """
        begun = max(self._confirms.waits_since(), self.link.takes_since)
        seconds = time.monotonic() - begun
        if seconds > _LOST_AFTER_SECONDS:
            self.link.fail(LinkLostError(f"no confirmation for {seconds:.0f} s"))

    def _note_return(
        self,
        error: Exception,
        exchange: str,
        routing_key: str,
        message: Any,  # noqa: ANN401  # of a library without types
    ) -> None:
        properties = message.properties
        identity = identity_of(
            exchange,
            routing_key,
            properties.get("message_id", ""),
            properties.get("application_headers") or {},
        )
        self._confirms.returned(identity, str(getattr(error, "reply_text", error)))


Connect = Callable[[str, float], BrokerLink]

CLOSED: Final = "it has been shut down"

_NEW: Final = "it has not been started"


@attrs.define(eq=False, kw_only=True)
class SharedLink:
    """Makes the connection and looks after it. Safe in many threads.

    Attributes:
        connect: Opens a connection for a purpose, until a reading of the monotonic clock.
        prepare: Makes sure of an exchange before the first message to it on a connection.
        connect_timeout: How long connecting may take.
        heartbeat: Longest silence that either side keeps.
        changed: To be held while the connection is used; notified when anything changes.
            Reentrant: a signal handler may close it while the main thread is just using it.
    """

    connect: Connect
    prepare: Prepare
    connect_timeout: dt.timedelta
    heartbeat: dt.timedelta
    changed: threading.Condition = attrs.field(factory=threading.Condition, init=False, repr=False)
    _link: PublishingLink | None = attrs.field(default=None, init=False)
    _obstacle: str | None = attrs.field(default=_NEW, init=False)
    _connecting_thread: int | None = attrs.field(default=None, init=False)
    _connecting_until: float = attrs.field(default=0.0, init=False)
    _failed_attempts: int = attrs.field(default=0, init=False)
    _last_failure: str = attrs.field(default="", init=False)
    _end: threading.Event = attrs.field(factory=threading.Event, init=False, repr=False)

    def start(self) -> None:
        """Begin to look after it. It is made when somebody asks for it."""
        with self.changed:
            self._obstacle = None
        threading.Thread(target=self._keep_alive, name="rabbitmq-heartbeat", daemon=True).start()

    def check_open(self) -> None:
        """Return while it may be used.

        Raises:
            NotConnectedError: It has not been started, or has been shut down.
        """
        if self._obstacle is not None:
            raise NotConnectedError(self._obstacle)

    def usable(self, deadline: float) -> PublishingLink:
        """Return the connection, or make it; one thread connects for all that wait.

        Args:
            deadline: Reading of the monotonic clock until which to wait for another thread.

        Raises:
            NotConnectedError: It cannot be made, or there is no point in publishing now.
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
                # A thread's number stays there where Ctrl-C comes before it connects: it is worth
                # nothing to that thread, nor to the others when it should have been done.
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

    def another(self, purpose: str, deadline: float) -> PublishingLink:
        """Return a new connection beside this one, for whoever asks alone.

        Args:
            purpose: What for; part of its name.
            deadline: Reading of the monotonic clock until which it has to be made.

        Raises:
            LinkLostError: It cannot be.
        """
        made = PublishingLink(link=self.connect(purpose, deadline), prepare=self.prepare)
        made.begin(deadline)
        return made

    def refuse(self) -> bool:
        """Let nobody use it any more; say whether that is new. ``changed`` is held."""
        if self._obstacle == CLOSED:
            return False
        self._obstacle = CLOSED
        self._end.set()
        return True

    def let_go(self) -> PublishingLink | None:
        """Return the connection, if there is one: the caller ends it. ``changed`` is held."""
        link, self._link = self._link, None
        return link

    def _live_link(self) -> PublishingLink | None:
        """Return the connection unless it is lost, after a look at what has come meanwhile."""
        link = self._link
        if link is not None:
            link.turn()
            if not link.is_usable:
                self._link = link = None
        return link

    def _connected(self) -> PublishingLink:
        """Connect, without the lock, for every thread that waits."""
        made: PublishingLink | None = None
        failure = "connecting was interrupted"
        try:
            patience = time.monotonic() + self.connect_timeout.total_seconds()
            made = self.another("publisher", patience)
        except LinkLostError as error:
            failure = str(error)
            raise NotConnectedError(failure) from error
        finally:
            with self.changed:
                if self._connecting_thread == threading.get_ident():
                    self._connecting_thread = None
                if made is None:
                    self._failed_attempts += 1
                    self._last_failure = failure
                elif self._obstacle is not None:
                    made.link.fail(LinkLostError(self._obstacle))
                elif self._link is not None and self._link.is_usable:
                    # Made meanwhile, by a signal handler in this thread or by one that took over.
                    made.link.fail(LinkLostError("there is another one"))
                    made = self._link
                else:
                    self._link = made
                self.changed.notify_all()
        _logger.info("%s is connected", made.link.name)
        self.check_open()
        return made

    def _keep_alive(self) -> None:
        """Send and expect heartbeats while nobody publishes, until it is closed."""
        while not self._end.wait(self.heartbeat.total_seconds() / 4):
            try:
                with self.changed:
                    lost = None if self._link is None else self._link.link
                    if self._live_link() is not None:
                        lost = None
            except Exception:
                _logger.exception("the heartbeat of a publisher failed; it goes on")
            else:
                if lost is not None:
                    _logger.warning("%s is lost: %s", lost.name, lost.failure)
