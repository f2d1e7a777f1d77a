"""Publishes events with pipelined ``XADD`` commands, followed by one confirmation command."""

import time
from collections.abc import Iterator, Sequence

import attrs

from pragmatic_ddd.application.events import Addressee
from pragmatic_ddd.errors import (
    ConfigurationError,
    EventPublishError,
    EventUnconfirmedError,
)
from pragmatic_ddd.ports.events import Receipt
from pragmatic_ddd.ports.outbox_message import OutboxMessage
from pragmatic_ddd_redis.client import Command, Exchange, RedisConnections
from pragmatic_ddd_redis.durability import Confirmation, check_server
from pragmatic_ddd_redis.errors import (
    NoReplyError,
    NotSentError,
    RejectedMessageError,
    translated,
)
from pragmatic_ddd_redis.messages import fields_of
from pragmatic_ddd_redis.topology import stream_of

_PIPELINE_BYTES = 1024 * 1024  # the most that is written before replies are read
_NO_TIME_LEFT = "redis.send-timeout expired before the event could be sent"

_Result = Receipt | EventPublishError


@attrs.frozen
class Outgoing:
    """An event to publish, with its topic and recipients."""

    message: OutboxMessage
    topic: str
    addressee: Addressee


@attrs.frozen
class _Addition:
    """The ``XADD`` command for one event, and its index in the batch."""

    index: int
    outgoing: Outgoing
    stream: str
    command: Command
    size_bytes: int

    def failed(self, error: Exception) -> EventPublishError:
        return translated(error, self.outgoing.message.message_id, self.outgoing.topic)


@attrs.define(eq=False, kw_only=True)
class StreamPublisher:
    """Adds events to streams. Thread-safe. See ``RedisConfig`` for the attributes."""

    connections: RedisConnections
    confirmation: Confirmation
    partitions: int
    max_length: int | None
    largest_body_bytes: int
    source: str

    def check(self) -> None:
        """Run ``check_server`` now, instead of before the first send."""
        self.connections.exchange([], admit=self._check)

    def publish(self, outgoing: Sequence[Outgoing]) -> list[_Result]:
        """Add events in order, and return a receipt or an error for each."""
        replies: dict[int, _Result] = {}
        additions: list[_Addition] = []
        for index, one in enumerate(outgoing):
            try:
                additions.append(self._addition(index, one))
            except RejectedMessageError as error:
                replies[index] = translated(error, one.message.message_id, one.topic)
        until = self.connections.deadline()
        for pipeline in _pipelines(additions):
            if time.monotonic() > until:
                too_late = NotSentError(_NO_TIME_LEFT)
                replies |= {each.index: each.failed(too_late) for each in pipeline}
                continue
            replies |= self._send_pipeline(pipeline, until)
        return [replies[index] for index in range(len(outgoing))]

    def _addition(self, index: int, outgoing: Outgoing) -> _Addition:
        message = outgoing.message
        size = len(message.payload)
        if size > self.largest_body_bytes:
            raise RejectedMessageError(
                f"the body has {size} bytes, at most {self.largest_body_bytes} are allowed "
                f"(redis.largest-body-bytes)"
            )
        fields = fields_of(message, outgoing.addressee, source=self.source)
        stream = stream_of(outgoing.topic, message.aggregate_id, self.partitions)
        command = xadd(stream, fields, max_length=self.max_length)
        return _Addition(index, outgoing, stream, command, sum(map(len, fields)))

    def _check(self, exchange: Exchange) -> None:
        check_server(exchange, self.confirmation.profile)

    def _admit(self, exchange: Exchange) -> None:
        """Check each new connection, because the server may have been replaced or reconfigured."""
        try:
            self._check(exchange)
        except (ConfigurationError, NoReplyError) as error:
            raise NotSentError(str(error)) from error

    def _send_pipeline(self, additions: Sequence[_Addition], until: float) -> dict[int, _Result]:
        confirmation = self.confirmation.command
        commands = [each.command for each in additions]
        if confirmation is not None:
            commands.append(confirmation)
        try:
            replies = self.connections.exchange(commands, until=until, admit=self._admit)
        except NotSentError as error:
            return {each.index: each.failed(error) for each in additions}
        except NoReplyError as error:
            # The received replies count only if they needed no confirmation.
            known = error.replies if confirmation is None else ()
            replies = [*known, *[error] * (len(additions) - len(known))]
            confirmation = None
        shortfall = None if confirmation is None else self.confirmation.shortfall(replies.pop())
        return {
            each.index: _result(each, reply, shortfall)
            for each, reply in zip(additions, replies, strict=True)
        }


def xadd(stream: str, fields: Sequence[bytes], *, max_length: int | None) -> Command:
    """Return the command that adds an entry."""
    if max_length is None:
        return ("XADD", stream, "*", *fields)
    return ("XADD", stream, "MAXLEN", "~", max_length, "*", *fields)


def _pipelines(additions: Sequence[_Addition]) -> Iterator[list[_Addition]]:
    """Split a batch into pipelines of limited size."""
    pipeline: list[_Addition] = []
    size = 0
    for each in additions:
        if pipeline and size + each.size_bytes > _PIPELINE_BYTES:
            yield pipeline
            pipeline, size = [], 0
        pipeline.append(each)
        size += each.size_bytes
    if pipeline:
        yield pipeline


def _result(addition: _Addition, reply: object, shortfall: str | None) -> _Result:
    if isinstance(reply, Exception):
        return addition.failed(reply)
    message_id, topic = addition.outgoing.message.message_id, addition.outgoing.topic
    if not isinstance(reply, bytes):
        return EventUnconfirmedError(message_id, topic, f"expected an entry id, got {reply!r}")
    if shortfall is not None:
        return EventUnconfirmedError(message_id, topic, shortfall)
    return Receipt(f"{reply.decode()} on {addition.stream}")
