"""Detects that a group's offsets were deleted, while old messages remain. It changes nothing.

Only a topic without any offset counts, because a queue that was added has none either.
"""

import datetime as dt
import shlex

import attrs

from pragmatic_ddd._loggers import get_logger
from pragmatic_ddd.application.consumer.lost_position import CoveredSince, LostPositionError
from pragmatic_ddd.errors import SourceUnavailableError
from pragmatic_ddd_rocketmq_remoting.client import Client, RemotingError
from pragmatic_ddd_rocketmq_remoting.queues import Queue, queues_of

_logger = get_logger(__name__)


@attrs.define(eq=False, kw_only=True)
class OffsetCheck:
    """Checks the topics of a group, before a member joins it.

    Attributes:
        forgotten: The topics that the group had read before, and was found without an offset in.
    """

    client: Client
    group: str
    covered_since: CoveredSince
    forgotten: set[str] = attrs.field(factory=set, init=False)

    def verify(self, topic: str) -> None:
        """Return if the group may read the topic.

        Raises:
            LostPositionError: The group would handle old events again.
            SourceUnavailableError: The database has failed, or a broker during the wait.
        """
        try:
            self._verify(topic)
        except RemotingError as error:
            reason = f"cannot read the group's offsets in {topic}: {error}"
            if topic in self.forgotten:
                raise SourceUnavailableError(reason) from error
            _logger.debug("%s", reason)  # one broker that is down must not stop the others

    def _verify(self, topic: str) -> None:
        # A reset does not reach the queues that are only written, and no member reads them.
        queues = [
            queue
            for queue in queues_of(self.client, topic)
            if queue.number < queue.broker.read_queues
        ]
        unset = []
        for queue in queues:
            if queue.position_of(self.group) is None:
                unset.append(queue)
            elif topic not in self.forgotten:  # a wait lasts until a reset has reached every queue
                return
        filled = [queue for queue in unset if queue.offsets()]
        if not filled or (since := self.covered_since(topic)) is None:
            return
        self.forgotten.add(topic)
        since = since.astimezone(dt.UTC).replace(microsecond=0)
        milliseconds = int(since.timestamp() * 1000)
        if any(_has_older_message(queue, milliseconds) for queue in filled):
            arguments = ["-n", str(self.client.name_servers), "-g", self.group, "-t", topic]
            # A broker resets only a group that exists.
            reset = (
                f"pragmatic-ddd topics create && mqadmin resetOffsetByTime {shlex.join(arguments)}"
            )
            raise LostPositionError(
                group=self.group,
                topic=topic,
                since=since,
                resume=f"{reset} -s {milliseconds}",
                read_again=f"{reset} -s 0",
            )


def _has_older_message(queue: Queue, milliseconds: int) -> bool:
    first = queue.offsets()[:1]
    try:
        return any(message.stored_at_ms < milliseconds for message in queue.read(first))
    except RemotingError:  # reading needs a permission that offsets do not, so assume the worst
        return True
