"""Delayed delivery: a copy of the event waits in ``pragmatic-ddd:<group>:delayed:<stream>``.

All copies have the same delay, so the oldest is due first, and its id gives its age on the server's
clock. The stream's owner appends due copies to the original stream.
"""

import datetime as dt

import attrs

from pragmatic_ddd.application.events import ReceivedEvent
from pragmatic_ddd.ports.subscribers import Subscriber
from pragmatic_ddd_redis.client import Command, RedisConnections, checked
from pragmatic_ddd_redis.durability import Confirmation
from pragmatic_ddd_redis.errors import NoReplyError
from pragmatic_ddd_redis.messages import fields_of
from pragmatic_ddd_redis.producer import xadd
from pragmatic_ddd_redis.scripts import MOVE_DUE
from pragmatic_ddd_redis.topology import KEY_PREFIX, stream_of

_BATCH_SIZE = 100


@attrs.frozen(kw_only=True)
class DelayedCopies:
    """Stores delayed copies, and moves them back when they are due. See ``RedisConfig``."""

    connections: RedisConnections
    confirmation: Confirmation
    group: str
    delay: dt.timedelta
    partitions: int
    max_length: int | None
    source: str

    def keep(self, received: ReceivedEvent, _: Subscriber) -> None:
        """Store a copy and wait for its confirmation. Raises the errors of ``execute``."""
        message = received.message
        stream = stream_of(received.topic, message.aggregate_id, self.partitions)
        fields = fields_of(message, received.addressee, source=self.source)
        commands = [xadd(self._key(stream), fields, max_length=None)]
        confirmation = self.confirmation.command
        if confirmation is not None:
            commands.append(confirmation)
        replies = self.connections.exchange(commands)
        checked(replies[0])
        shortfall = None if confirmation is None else self.confirmation.shortfall(replies[1])
        if shortfall is not None:
            raise NoReplyError(shortfall, replies)

    def move_due(self, stream: str) -> dt.timedelta | None:
        """Move due copies to the stream, and return the time until the next is due, if any.

        Raises the errors of ``execute``. Copies that were not moved are kept.
        """
        delay = int(self.delay.total_seconds() * 1000)
        bound = () if self.max_length is None else ("MAXLEN", "~", self.max_length)
        command: Command = (
            *("EVAL", MOVE_DUE, 2, self._key(stream), stream),
            *(delay, _BATCH_SIZE, *bound),
        )
        milliseconds = self.connections.execute(*command)
        if not isinstance(milliseconds, int) or milliseconds < 0:
            return None
        return dt.timedelta(milliseconds=milliseconds)

    def _key(self, stream: str) -> str:
        return f"{KEY_PREFIX}{self.group}:delayed:{stream}"
