"""The message source of the consumer engine. A lane is a queue.

A failed message stays in this process, and its invisible time is extended until its next attempt.
Releasing it would redeliver all later messages too, and the proxy counts each delivery.
"""

import datetime as dt
import time
from collections.abc import Callable, Collection, Sequence
from typing import Final

import attrs

from pragmatic_ddd._loggers import get_logger
from pragmatic_ddd.application.background.threads import WakeUp
from pragmatic_ddd.application.health import ComponentHealth
from pragmatic_ddd.errors import SourceUnavailableError
from pragmatic_ddd.ports.consumer import Failure, ILanes, InboundMessage
from pragmatic_ddd_rocketmq_grpc.client import SHUTDOWN_TIMEOUT
from pragmatic_ddd_rocketmq_grpc.errors import INTERNAL_ERROR
from pragmatic_ddd_rocketmq_grpc.leases import MARGIN_SECONDS, RESPONSE_TIMEOUT, Leases
from pragmatic_ddd_rocketmq_grpc.messages import HeldMessage
from pragmatic_ddd_rocketmq_grpc.polling import Poller
from pragmatic_ddd_rocketmq_grpc.receiver import Receiver, ReceivingError
from pragmatic_ddd_rocketmq_remoting.events import QueueName, ReceivedMessage, inbound
from pragmatic_ddd_rocketmq_remoting.settings import GROUP_OPTIONS

_logger = get_logger(__name__)

_PERIOD_SECONDS: Final = 0.5
_UNORDERED_SECONDS: Final = 30.0
_WAIT_FOR_SETTINGS: Final = dt.timedelta(seconds=0.5)
_WAITS_BEFORE_WARNING: Final = 3


@attrs.define(eq=False, kw_only=True)
class GrpcSource:
    """Receives all topics of a group; see ``IMessageSource``.

    Attributes:
        receiver: The started client, which ``close`` shuts down.
        capacity: Polling pauses while this many queues have a message to handle.
        write_dead_letter: Writes a dead letter, and returns when the broker has confirmed it.
    """

    receiver: Receiver
    capacity: int
    write_dead_letter: Callable[[ReceivedMessage, Failure], None]
    _lanes: ILanes[HeldMessage] = attrs.field(init=False, repr=False)
    _leases: Leases = attrs.field(init=False, repr=False)
    _poller: Poller = attrs.field(init=False, repr=False)
    _wake_up: WakeUp = attrs.field(factory=WakeUp, init=False, repr=False)
    _to_release: list[HeldMessage] = attrs.field(factory=list, init=False, repr=False)
    _maintain_at: float = attrs.field(default=0.0, init=False)
    _renew_client_at: float = attrs.field(default=0.0, init=False)
    _waits_for_settings: int = attrs.field(default=0, init=False)

    @property
    def name(self) -> str:
        return f"RocketMQ consumer of {self.receiver.group}"

    @property
    def close_timeout(self) -> dt.timedelta:
        """The longest that ``receive`` and ``close`` take together."""
        return self.receiver.longest_poll + 3 * RESPONSE_TIMEOUT + SHUTDOWN_TIMEOUT

    def check_health(self) -> ComponentHealth:
        """Return whether all topics can be received, without a call to the proxy."""
        return self._poller.check_health()

    def open(self, lanes: ILanes[HeldMessage]) -> None:
        self._lanes = lanes
        self._leases = Leases(self.receiver)
        self._poller = Poller(self.receiver, on_response=self.wake)

    def receive(self) -> None:
        self._collect()
        if not self._lanes.wait_until(self._may_poll, _PERIOD_SECONDS):
            return
        is_ordered = self._is_ordered()
        self._poller.request(routes_only=not is_ordered)
        self._check_settings(has_settings=is_ordered)
        self._wake_up.sleep(self._poller.seconds_until_retry(_PERIOD_SECONDS))

    def wake(self) -> None:
        self._wake_up.notify()

    def holds(self, message: InboundMessage[HeldMessage]) -> bool:
        return message.raw.is_leased()

    def acknowledge(self, messages: Sequence[InboundMessage[HeldMessage]]) -> None:
        self._leases.acknowledge([message.raw for message in messages])

    def release(self, messages: Sequence[InboundMessage[HeldMessage]]) -> None:
        if self._lanes.is_open:
            self._leases.release([message.raw for message in messages])
        else:  # not yet, or this process's last polls would receive them again
            self._to_release += [message.raw for message in messages]

    def dead_letter(self, message: InboundMessage[HeldMessage], failure: Failure) -> None:
        self.write_dead_letter(message.raw.message, failure)

    def close(self) -> None:
        """Wait for the polls in flight, release all unhandled messages, and disconnect.

        A cancelled poll keeps running on the broker, and would hide the messages that it finds.
        """
        try:
            end = time.monotonic() + self.receiver.longest_poll.total_seconds() + MARGIN_SECONDS
            self._collect()
            while self._poller.is_busy and time.monotonic() < end:
                self._wake_up.sleep(_PERIOD_SECONDS)
                self._collect()
            self._poller.cancel()
            self._leases.flush()  # a renewal must not arrive after the release
            self._leases.release(
                [*self._to_release, *(message.raw for message in self._lanes.revoke())]
            )
            self._leases.flush()
        finally:
            self.receiver.close()

    def _may_poll(self) -> bool:
        return self._lanes.is_open and self._lanes.busy_lanes < self.capacity

    def _collect(self) -> None:
        """Maintain the leases, and add the messages that have arrived."""
        if time.monotonic() >= self._maintain_at:
            self._maintain_at = time.monotonic() + _PERIOD_SECONDS
            for queue in self._leases.maintain():
                _logger.warning("the invisible time on %s expired; it will be redelivered", queue)
                self._revoke([queue])
        for batch in self._poller.responses():
            # The proxy delivers a queue again only if its earlier messages are no longer leased.
            self._revoke({held.message.queue for held in batch.messages})
            self._leases.add(batch.messages, since=batch.arrived_at)
            self._lanes.add([inbound(held.message, held) for held in batch.messages])

    def _revoke(self, queues: Collection[QueueName]) -> None:
        self._leases.forget([message.raw for message in self._lanes.revoke(queues)])

    def _is_ordered(self) -> bool:
        """Return whether the proxy has confirmed that the group is orderly; raise if it is not."""
        is_ordered = self.receiver.is_ordered(within=_WAIT_FOR_SETTINGS)
        if is_ordered is not False:
            return bool(is_ordered)
        if time.monotonic() >= self._renew_client_at:  # a new client gets the current settings
            self._renew_client_at = time.monotonic() + _UNORDERED_SECONDS
            self.receiver.renew()
        group = self.receiver.group
        raise SourceUnavailableError(
            f"group {group} is not orderly, so its messages would overtake each other; run: "
            f"mqadmin updateSubGroup ... -g {group} {GROUP_OPTIONS}",
            is_denied=True,
        )

    def _check_settings(self, *, has_settings: bool) -> None:
        """Raise if the proxy has sent a route, but keeps failing to send the group's settings."""
        if has_settings or not any(map(self.receiver.known_sources, self.receiver.topics)):
            self._waits_for_settings = 0
            return
        self._waits_for_settings += 1
        error = ReceivingError(INTERNAL_ERROR, "the proxy has not sent its settings")
        self.receiver.failed(error)
        if self._waits_for_settings >= _WAITS_BEFORE_WARNING:
            raise SourceUnavailableError(
                f"{error.text}; if group {self.receiver.group} does not exist, run "
                f"`pragmatic-ddd topics create`"
            )
