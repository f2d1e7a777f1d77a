"""Deletes the old entries that every group has acknowledged: the setting ``redis.trim-after``.

A process trims only the topics to which it has tried to send an event. Routes cannot say which
topics a service owns, because an event that it only receives has one too. A failed send counts, so
that a process can free a full server.

Processes need no coordination, because each trim is atomic and can be repeated.
"""

import datetime as dt
import time

from pragmatic_ddd._loggers import get_logger
from pragmatic_ddd.application.background.periodic import (
    PURGE_INTERVAL,
    PeriodicRunner,
    PeriodicTask,
)
from pragmatic_ddd.application.events.wire_format import DEAD_LETTER_SUFFIX
from pragmatic_ddd_redis.client import RedisConnections
from pragmatic_ddd_redis.config import RedisConfig
from pragmatic_ddd_redis.errors import describe
from pragmatic_ddd_redis.scripts import TRIM
from pragmatic_ddd_redis.topology import streams_of

_logger = get_logger(__name__)

_BATCH_SIZE = 10_000  # a script blocks the server


class StreamTrimmer:
    """Trims the streams of the added topics in its own thread. It is started once."""

    def __init__(
        self, connections: RedisConnections, config: RedisConfig, age: dt.timedelta
    ) -> None:
        self._connections = connections
        self._config = config
        self._age_milliseconds = int(age.total_seconds() * 1000)
        self._interval = min(age, PURGE_INTERVAL)
        self._topics: set[str] = set()
        self._failing_streams: set[str] = set()
        self._task = PeriodicTask(self._trim, self._report_failure)
        self._runner = PeriodicRunner("redis-trimming", [self._task])

    def start(self) -> None:
        """Start the thread."""
        self._runner.start()

    def shutdown(self) -> None:
        """Stop the thread, and wait for its current call to the server."""
        self._runner.shutdown(self._config.longest_call)

    def add(self, topic: str) -> None:
        """Trim a topic from now on, unless it holds dead letters. Thread-safe, and never blocks."""
        if topic not in self._topics and not topic.endswith(DEAD_LETTER_SUFFIX):
            self._topics.add(topic)
            self._runner.wake(self._task)  # a short-lived process would miss the next round

    def _trim(self) -> dt.timedelta:
        """Delete one batch from each stream, and return the delay until the next."""
        partitions = self._config.partitions
        streams = [key for topic in self._topics.copy() for key in streams_of(topic, partitions)]
        if not streams:
            return self._interval
        started = time.monotonic()
        replies = self._connections.exchange(
            [("EVAL", TRIM, 1, stream, self._age_milliseconds, _BATCH_SIZE) for stream in streams]
        )
        for stream, reply in zip(streams, replies, strict=True):
            self._report_rejection(stream, reply)
        if 1 in replies:  # leave half of the server's time to other work
            return dt.timedelta(seconds=time.monotonic() - started)
        return self._interval

    def _report_rejection(self, stream: str, reply: object) -> None:
        """Log the first of a stream's consecutive errors."""
        if not isinstance(reply, Exception):
            self._failing_streams.discard(stream)
        elif stream not in self._failing_streams:
            self._failing_streams.add(stream)
            _logger.warning(
                "cannot trim stream %s, so it grows: %s; grant the commands EVAL, TIME, XINFO, "
                "XLEN, XPENDING and XTRIM, or set redis.trim-after = off",
                stream,
                describe(reply),
            )

    def _report_failure(self, error: BaseException) -> dt.timedelta:
        if self._task.errors == 1:
            _logger.warning("cannot trim the streams at %s: %s", self._config.address, error)
        return self._interval
