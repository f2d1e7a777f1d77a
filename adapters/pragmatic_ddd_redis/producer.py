"""Publishes events with pipelined ``XADD`` commands, followed by one confirmation command.

Several events of one aggregate are added by a script, which stops at the first failure. In a
pipeline or a transaction, the commands after a failed one would still run.
"""

import time
from collections.abc import Callable, Iterable, Iterator, Sequence

import attrs

from pragmatic_ddd._loggers import get_logger
from pragmatic_ddd.application.events import Addressee
from pragmatic_ddd.application.payloads import body_of
from pragmatic_ddd.errors import (
    ConfigurationError,
    EventPublishError,
    EventUnconfirmedError,
)
from pragmatic_ddd.ports.events import Receipt
from pragmatic_ddd.ports.outbox_message import OutboxMessage
from pragmatic_ddd_redis import scripts
from pragmatic_ddd_redis.client import Command, Exchange, RedisConnections
from pragmatic_ddd_redis.durability import Confirmation, check_server
from pragmatic_ddd_redis.errors import (
    NoReplyError,
    NotSentError,
    RejectedMessageError,
    is_outage,
    translated,
)
from pragmatic_ddd_redis.messages import fields_of
from pragmatic_ddd_redis.topology import stream_of

_logger = get_logger(__name__)

_SCRIPT_RETRY_SECONDS = 600.0  # how long events are sent one at a time after EVAL was rejected
_PIPELINE_BYTES = 1024 * 1024  # the most that is written before replies are read
_NO_TIME_LEFT = "redis.send-timeout expired before the event could be sent"

_Result = Receipt | EventPublishError


@attrs.frozen
class Outgoing:
    """An event to publish, with its topic and recipients."""

    message: OutboxMessage
    topic: str
    addressee: Addressee


OutgoingRun = tuple[Outgoing, Iterable[Outgoing]]  # an event and its successors


@attrs.frozen
class _Addition:
    """The ``XADD`` command for one event."""

    outgoing: Outgoing
    stream: str
    command: Command
    size_bytes: int


@attrs.define(eq=False)
class _Run:
    """The events of one aggregate that one command adds, and the results of a prefix of them."""

    additions: list[_Addition]
    results: list[_Result]

    @property
    def command(self) -> Command:
        additions = self.additions
        if len(additions) == 1:
            return additions[0].command
        command: list[bytes | str | int] = ["EVAL", scripts.ADD_RUN, len(additions)]
        command += [addition.stream for addition in additions]
        for addition in additions:
            arguments = addition.command[2:]
            command += (len(arguments), *arguments)
        return command

    def fail(self, error: Exception) -> None:
        first = self.additions[0].outgoing
        self.results = [translated(error, first.message.message_id, first.topic)]

    def record(self, reply: object, shortfall: str | None) -> None:
        """Set the results, unless the script added nothing and the cause is still unknown."""
        is_script = len(self.additions) > 1
        if isinstance(reply, Exception):
            if not is_script or isinstance(reply, NoReplyError) or is_outage(reply):
                self.fail(reply)
            return
        ids = reply if is_script and isinstance(reply, list) else [reply]
        for addition, entry_id in zip(self.additions, ids, strict=False):
            if shortfall is not None or not isinstance(entry_id, bytes):
                reason = shortfall or f"expected an entry id, got {entry_id!r}"
                message, topic = addition.outgoing.message, addition.outgoing.topic
                self.results.append(EventUnconfirmedError(message.message_id, topic, reason))
                return
            self.results.append(Receipt(f"{entry_id.decode()} on {addition.stream}"))


@attrs.define(eq=False, kw_only=True)
class StreamPublisher:
    """Adds events to streams. Thread-safe. See ``RedisConfig`` for the other attributes.

    Attributes:
        on_topic: Called with the topic of each event, before it is sent.
    """

    connections: RedisConnections
    confirmation: Confirmation
    partitions: int
    max_length: int | None
    largest_body_bytes: int
    source: str
    on_topic: Callable[[str], None] | None = None
    _no_scripts_until: float = attrs.field(default=0.0, init=False)

    def check(self) -> None:
        """Run ``check_server`` now, instead of before the first send."""
        self.connections.exchange([], admit=self._check)

    @property
    def uses_scripts(self) -> bool:
        """False for a while after the server has rejected the script."""
        return time.monotonic() >= self._no_scripts_until

    def publish(self, runs: Iterable[OutgoingRun]) -> list[list[_Result]]:
        """Add each event and a prefix of its successors; see ``IRunPublisher.publish_runs``."""
        prepared = list(self._prepare(runs))
        until = self.connections.deadline()
        self._send(prepared, until)
        # Where the script added nothing, a plain XADD works without it or returns the exact error.
        unresolved = [run for run in prepared if not run.results]
        for run in unresolved:
            del run.additions[1:]
        self._send(unresolved, until)
        return [run.results for run in prepared]

    def _prepare(self, runs: Iterable[OutgoingRun]) -> Iterator[_Run]:
        # Successors are limited, because they share the timeout and a script blocks the server.
        spare_bytes = _PIPELINE_BYTES if self.uses_scripts else 0
        for first, successors in runs:
            try:
                additions = [self._addition(first)]
            except RejectedMessageError as error:
                yield _Run([], [translated(error, first.message.message_id, first.topic)])
                continue
            for successor in successors:
                if len(successor.message.payload) >= spare_bytes:
                    break
                try:
                    additions.append(self._addition(successor))
                except RejectedMessageError:  # reported when it is the first of a run
                    break
                spare_bytes -= additions[-1].size_bytes
            yield _Run(additions, [])

    def _addition(self, outgoing: Outgoing) -> _Addition:
        message = outgoing.message
        size = len(body_of(message))
        if size > self.largest_body_bytes:
            raise RejectedMessageError(
                f"the body has {size} bytes, at most {self.largest_body_bytes} are allowed "
                f"(redis.largest-body-bytes)"
            )
        if self.on_topic is not None:
            self.on_topic(outgoing.topic)
        fields = fields_of(message, outgoing.addressee, source=self.source)
        stream = stream_of(outgoing.topic, message.aggregate_id, self.partitions)
        command = xadd(stream, fields, max_length=self.max_length)
        return _Addition(outgoing, stream, command, sum(map(len, fields)))

    def _check(self, exchange: Exchange) -> None:
        check_server(exchange, self.confirmation.profile)

    def _admit(self, exchange: Exchange) -> None:
        """Check each new connection, because the server may have been replaced or reconfigured."""
        try:
            self._check(exchange)
        except (ConfigurationError, NoReplyError) as error:
            raise NotSentError(str(error)) from error

    def _send(self, runs: Sequence[_Run], until: float) -> None:
        for pipeline in _pipelines(run for run in runs if not run.results):
            try:
                replies, shortfall = self._exchange([run.command for run in pipeline], until)
            except NotSentError as error:
                for run in pipeline:
                    run.fail(error)
                continue
            for run, reply in zip(pipeline, replies, strict=True):
                run.record(reply, shortfall)
                if not run.results and isinstance(reply, Exception):
                    self._suspend_scripts(reply)

    def _exchange(self, commands: list[Command], until: float) -> tuple[list[object], str | None]:
        """Return a reply to each command, and why the writes are unconfirmed, if they are."""
        if time.monotonic() > until:
            raise NotSentError(_NO_TIME_LEFT)
        confirmation = self.confirmation.command
        pipeline = commands if confirmation is None else [*commands, confirmation]
        try:
            replies = self.connections.exchange(pipeline, until=until, admit=self._admit)
        except NoReplyError as error:
            # The received replies count only if they needed no confirmation.
            known = error.replies if confirmation is None else ()
            return [*known, *[error] * (len(commands) - len(known))], None
        shortfall = None if confirmation is None else self.confirmation.shortfall(replies.pop())
        return replies, shortfall

    def _suspend_scripts(self, error: Exception) -> None:
        if self.uses_scripts:
            # Not the error's text, which can quote the command's arguments.
            _logger.info(
                "Redis rejected EVAL (%s); each event of an aggregate needs its own round trip",
                type(error).__name__,
            )
        self._no_scripts_until = time.monotonic() + _SCRIPT_RETRY_SECONDS


def xadd(stream: str, fields: Sequence[bytes], *, max_length: int | None) -> Command:
    """Return the command that adds an entry."""
    if max_length is None:
        return ("XADD", stream, "*", *fields)
    return ("XADD", stream, "MAXLEN", "~", max_length, "*", *fields)


def _pipelines(runs: Iterable[_Run]) -> Iterator[list[_Run]]:
    """Split a batch into pipelines of limited size."""
    pipeline: list[_Run] = []
    size = 0
    for run in runs:
        added = sum(addition.size_bytes for addition in run.additions)
        if pipeline and size + added > _PIPELINE_BYTES:
            yield pipeline
            pipeline, size = [], 0
        pipeline.append(run)
        size += added
    if pipeline:
        yield pipeline
