"""Publishes with confirms from any number of threads, over one channel.

There is no I/O thread. Each caller encodes and sends its own batch, and one of the waiting callers
reads the responses for all.

RabbitMQ preserves the order of a channel, so no message is overtaken. A message whose confirmation
times out stays in flight, and its retry waits for the same confirmation. Only a lost connection
leaves the outcome unknown, and nothing more is sent on that connection.

A message is also sent again if the broker accepts others for ten minutes without confirming it.
RabbitMQ does not report which message of a batch it rejected, so the unconfirmed ones are resent
individually, which can duplicate them.
"""

import datetime as dt
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Final

import attrs

from pragmatic_ddd_rabbitmq.confirms import (
    CLOSED,
    Call,
    Confirmation,
    Connect,
    Prepare,
    Publication,
    PublishingLink,
    SharedLink,
)
from pragmatic_ddd_rabbitmq.errors import (
    LinkLostError,
    NotConfirmedError,
    NotConnectedError,
    SendError,
    link_lost,
    rejection,
)
from pragmatic_ddd_rabbitmq.messages import OutgoingMessage

_CLOSE_SECONDS: Final = 0.5
_NO_TIME: Final = "timed out while identifying which message of the batch RabbitMQ rejected"

SendResult = Confirmation | SendError

_MARGIN: Final = dt.timedelta(seconds=1)
_SHARED_CLOSE_SECONDS: Final = 1.0


@attrs.define(eq=False, kw_only=True)
class IndividualPublisher:
    """Resends messages one at a time on a separate connection to find a rejected one. Thread-safe.

    RabbitMQ rejects a message by closing the channel, without identifying the message. Earlier
    messages were stored, possibly unconfirmed, and may be duplicated. Later ones were dropped.
    """

    connect: Callable[[str, float], PublishingLink]
    confirm_timeout: dt.timedelta
    _link: PublishingLink | None = attrs.field(default=None, init=False)
    _lock: threading.Lock = attrs.field(factory=threading.Lock, init=False, repr=False)

    def publish(
        self, messages: Sequence[OutgoingMessage], deadline: float
    ) -> list[Confirmation | SendError]:
        """Return each message's result. Those left at the deadline are reported as unconfirmed."""
        rejected: dict[tuple[str, str], SendError] = {}
        results: list[Confirmation | SendError] = []
        with self._one_at_a_time(deadline) as is_my_turn:
            for message in messages:
                if not is_my_turn or time.monotonic() >= deadline:
                    results.append(NotConfirmedError(_NO_TIME))
                elif message.destination in rejected:
                    results.append(rejected[message.destination])
                else:
                    results.append(self._result(message, deadline, rejected))
        return results

    @contextmanager
    def _one_at_a_time(self, deadline: float) -> Iterator[bool]:
        is_my_turn = self._lock.acquire(timeout=max(0.0, deadline - time.monotonic()))
        try:
            yield is_my_turn
        finally:
            if is_my_turn:
                self._disconnect()
                self._lock.release()

    def _result(
        self,
        message: OutgoingMessage,
        deadline: float,
        rejected: dict[tuple[str, str], SendError],
    ) -> Confirmation | SendError:
        try:
            link = self._usable_link(deadline)
            return self._confirmed(link, message, deadline)
        except LinkLostError as failure:
            if not failure.is_rejection:
                return NotConnectedError(f"{failure}; it may have been delivered")
            result = rejection(failure)
            if failure.is_about_destination:
                rejected[message.destination] = result
            return result

    def _usable_link(self, deadline: float) -> PublishingLink:
        if self._link is None or not self._link.is_usable:
            self._link = None
            self._link = self.connect("rejected messages", deadline)
        return self._link

    def _confirmed(
        self, link: PublishingLink, message: OutgoingMessage, deadline: float
    ) -> Confirmation | SendError:
        """Publish one message and wait for its result, or raise ``LinkLostError``."""
        timeout_at = min(deadline, time.monotonic() + self.confirm_timeout.total_seconds())
        try:
            publication = link.publish(message)
            link.poll()
            while publication.result is None:
                link.link.check()
                left = timeout_at - time.monotonic()
                if left <= 0:
                    link.link.fail(LinkLostError("no confirmation in time"))
                    return NotConfirmedError("no confirmation in time")
                link.link.transport.wait(min(left, link.link.poll_seconds))
                link.poll()
        except OSError as error:
            link.link.fail(link_lost(error))
            raise link_lost(error) from error
        return publication.result

    def _disconnect(self) -> None:
        link, self._link = self._link, None
        if link is not None:
            link.link.close(time.monotonic() + _CLOSE_SECONDS)


def longest_call(connect_timeout: dt.timedelta, confirm_timeout: dt.timedelta) -> dt.timedelta:
    """Return the maximum duration of one ``publish`` call."""
    return connect_timeout + confirm_timeout + _MARGIN


@attrs.define(eq=False, kw_only=True)
class ConfirmingPublisher:
    """Publishes messages with one attempt each. Thread-safe.

    Attributes:
        connect: Opens a connection, given its purpose and a deadline.
        prepare: Declares an exchange before its first use on a connection.
        connect_timeout: The time allowed for connecting.
        confirm_timeout: The time allowed for a confirmation.
        heartbeat: The AMQP heartbeat interval.
    """

    connect: Connect
    prepare: Prepare
    connect_timeout: dt.timedelta
    confirm_timeout: dt.timedelta
    heartbeat: dt.timedelta
    _calls: dict[int, int] = attrs.field(factory=dict, init=False)
    _shared: SharedLink = attrs.field(init=False, repr=False)
    _individual: IndividualPublisher = attrs.field(init=False, repr=False)

    def __attrs_post_init__(self) -> None:
        self._shared = SharedLink(
            connect=self.connect,
            prepare=self.prepare,
            connect_timeout=self.connect_timeout,
            heartbeat=self.heartbeat,
        )
        self._individual = IndividualPublisher(
            connect=self._shared.open_link, confirm_timeout=self.confirm_timeout
        )

    def start(self) -> None:
        """Start the publisher. It connects on first use."""
        self._shared.start()

    def publish(self, messages: Sequence[OutgoingMessage]) -> list[SendResult]:
        """Send messages in order, and return a confirmation or an error for each.

        Raises:
            NotConnectedError: None of them was sent.
        """
        begun = time.monotonic()
        deadline = begun + (self.connect_timeout + self.confirm_timeout).total_seconds()
        self._enter()
        try:
            link = self._shared.usable(deadline)
            call = Call()
            publications = self._write(link, messages, call)
            timeout_at = time.monotonic() + self.confirm_timeout.total_seconds()
            self._await(link, call, min(timeout_at, deadline))
            return self._results(link, publications, deadline)
        finally:
            self._leave()

    def publish_one(self, message: OutgoingMessage) -> Confirmation:
        """Send one message and wait for its confirmation, or raise a ``SendError``."""
        (result,) = self.publish([message])
        if isinstance(result, Exception):
            raise result
        return result

    def close(self, *, within: dt.timedelta) -> None:
        """Reject new messages, wait for other calls, and disconnect. Idempotent."""
        deadline = time.monotonic() + within.total_seconds()
        with self._changed:
            if not self._shared.mark_closed():
                return
            mine = threading.get_ident()
            while any(caller != mine for caller in self._calls) and time.monotonic() < deadline:
                self._changed.wait(max(0.0, deadline - time.monotonic()))
            link = self._shared.detach()
            if link is not None:
                if mine in self._calls or link.reader or link.in_flight:
                    link.link.fail(LinkLostError(CLOSED))
                else:
                    link.link.close(time.monotonic() + _SHARED_CLOSE_SECONDS)
                link.wake_all()
            self._changed.notify_all()

    @property
    def _changed(self) -> threading.Condition:
        return self._shared.changed

    def _enter(self) -> None:
        with self._changed:
            self._shared.check_open()
            mine = threading.get_ident()
            self._calls[mine] = self._calls.get(mine, 0) + 1

    def _leave(self) -> None:
        with self._changed:
            mine = threading.get_ident()
            self._calls[mine] -= 1
            if not self._calls[mine]:
                del self._calls[mine]
            self._changed.notify_all()

    def _write(
        self, link: PublishingLink, messages: Sequence[OutgoingMessage], call: Call
    ) -> list[Publication]:
        publications: list[Publication] = []
        with self._changed:
            try:
                for message in messages:
                    publication = link.publish(message)
                    call.take(publication)
                    publications.append(publication)
            except OSError as error:  # lost meanwhile
                link.link.fail(link_lost(error))
            except BaseException:
                link.link.fail(LinkLostError("publishing was interrupted"))
                raise
            finally:
                link.poll()
        unsent = messages[len(publications) :]
        return [*publications, *(Publication(message, message.identity) for message in unsent)]

    def _await(self, link: PublishingLink, call: Call, deadline: float) -> None:
        """Wait until all results have arrived, the deadline passes, or the connection is lost."""
        try:
            while self._wait_once(link, call, deadline):
                pass
        finally:
            with self._changed:
                link.wake_next()

    def _wait_once(self, link: PublishingLink, call: Call, deadline: float) -> bool:
        """Wait once for the socket or the reader, and return whether to keep waiting."""
        is_reading = False
        try:
            with self._changed:
                left = deadline - time.monotonic()
                if left <= 0 or not link.is_usable or not call.missing:
                    return False
                # Ctrl-C can leave an earlier call of this thread registered as the reader.
                if link.reader is None or link.reader.thread == call.thread:
                    is_reading = True  # first: Ctrl-C may come before the next step
                    link.reader = call
                else:
                    call.changed.clear()
                    link.waiting.add(call)
            if is_reading:
                link.link.transport.wait(min(left, link.link.poll_seconds))
            else:
                call.changed.wait(left)
        finally:
            with self._changed:
                link.waiting.discard(call)
                if is_reading:
                    link.reader = None
                    link.poll()
        return True

    def _results(
        self, link: PublishingLink, publications: Sequence[Publication], deadline: float
    ) -> list[SendResult]:
        with self._changed:
            unconfirmed = [
                publication for publication in publications if publication.result is None
            ]
            if not unconfirmed:
                return [
                    publication.result
                    for publication in publications
                    if publication.result is not None
                ]
            failure = link.link.failure
            if failure is None:
                link.record_timeout(unconfirmed)
                timed_out = self._timeout_error(link)
                return [publication.result or timed_out for publication in publications]
            # The only in-flight message may be another thread's, if these were never sent.
            is_culprit = all(link.is_only_in_flight(publication) for publication in unconfirmed)
        if not failure.is_rejection:
            lost = NotConnectedError(f"{failure}; it may have been delivered")
            return [publication.result or lost for publication in publications]
        if is_culprit:
            return [publication.result or rejection(failure) for publication in publications]
        results = iter(
            self._individual.publish([publication.message for publication in unconfirmed], deadline)
        )
        return [publication.result or next(results) for publication in publications]

    def _timeout_error(self, link: PublishingLink) -> SendError:
        reason = link.link.blocked_reason
        if reason is not None:
            return NotConnectedError(
                f"RabbitMQ has blocked publishing: {reason}; the message may still be delivered"
            )
        return NotConfirmedError(
            f"no confirmation within {self.confirm_timeout.total_seconds():g} s; the next attempt "
            f"waits for it instead of resending"
        )
