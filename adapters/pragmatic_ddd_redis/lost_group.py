"""Detects that a consumer group was deleted, while old entries remain in its stream."""

import datetime as dt
import shlex

import attrs

from pragmatic_ddd.application.consumer.lost_position import CoveredSince, LostPositionError
from pragmatic_ddd_redis.client import RedisConnections
from pragmatic_ddd_redis.lag import group_state


@attrs.frozen(kw_only=True)
class GroupCheck:
    """Checks one stream of a topic, before a group is created at its beginning."""

    connections: RedisConnections
    topic: str
    stream: str
    group: str
    covered_since: CoveredSince

    def verify(self) -> None:
        """Return if the group exists, or may be created.

        Raises:
            LostPositionError: The group would handle old events again.
            SourceUnavailableError: The database has failed.
        """
        execute = self.connections.execute
        has_entries = execute("XRANGE", self.stream, "-", "+", "COUNT", 1)
        if not has_entries or group_state(self.connections, self.stream, self.group):
            return
        if (since := self.covered_since(self.topic)) is None:
            return
        since = since.astimezone(dt.UTC).replace(microsecond=0)
        position = f"{int(since.timestamp() * 1000)}-0"
        if execute("XRANGE", self.stream, "-", position, "COUNT", 1):
            create = shlex.join(["redis-cli", "XGROUP", "CREATE", self.stream, self.group])
            raise LostPositionError(
                group=self.group,
                topic=self.stream,
                since=since,
                resume=f"{create} {position}",
                read_again=f"{create} 0",
            )
