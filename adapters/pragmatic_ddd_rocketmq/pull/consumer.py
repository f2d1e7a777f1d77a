"""Runs the pull source on the consumer engine, until a shutdown or the end of the process."""

import datetime as dt
import os

import attrs

from pragmatic_ddd.application.consumer.engine import ConsumerEngine
from pragmatic_ddd.application.consumer.processing import MessageProcessor
from pragmatic_ddd.application.health import ComponentHealth, least_healthy
from pragmatic_ddd_rocketmq.process import close_at_exit, forget_at_exit
from pragmatic_ddd_rocketmq.pull.queue_reader import PulledMessage
from pragmatic_ddd_rocketmq.pull.source import CLOSE_TIMEOUT, PullSource


@attrs.define(eq=False, kw_only=True)
class BuiltinConsumer:
    """Handles messages in the order of each queue.

    Attributes:
        source: The group member.
        processor: Handles, retries and dead-letters messages.
        threads: The number of queues that are handled concurrently.
        shutdown_timeout: How long to wait for running handlers when the process exits.
        is_running: Whether it has started and is not stopping.
    """

    source: PullSource
    processor: MessageProcessor
    threads: int
    shutdown_timeout: dt.timedelta
    is_running: bool = attrs.field(default=False, init=False)
    _pid: int = attrs.field(factory=os.getpid, init=False)
    _engine: ConsumerEngine[PulledMessage] = attrs.field(init=False, repr=False)

    def __attrs_post_init__(self) -> None:
        self._engine = ConsumerEngine(
            sources=[self.source],
            processor=self.processor,
            threads=self.threads,
            close_timeout=CLOSE_TIMEOUT,
        )

    def start(self) -> None:
        """Join the group and start consuming, or raise ``RocketMqStartError``."""
        self._engine.start()
        self.is_running = True
        close_at_exit(self)

    def check_health(self) -> ComponentHealth:
        """Return the state of the handlers and the brokers, without a request."""
        engine = self._engine.check_health()
        source = self.source.check_health()
        if engine.is_ready and source.is_ready and source.detail:
            return ComponentHealth.ready(f"{engine.detail}; {source.detail}")
        return least_healthy([engine, source])

    def close(self, *, within: dt.timedelta) -> bool:
        """Stop consuming, leave the group, and return whether all handlers ended. Idempotent."""
        self.is_running = False
        has_finished = self._engine.close(within=within)
        if not self._engine.is_handler_thread:  # or the exit must wait for that handler's commit
            forget_at_exit(self)
        return has_finished

    def end(self) -> None:
        """Close at process exit, or the next consumer would wait a minute for the locks."""
        if self._pid == os.getpid():
            self.close(within=self.shutdown_timeout)
