"""A thread of the eager publisher that sends: one aggregate at a time, whatever is ready."""

import datetime as dt
from collections.abc import Callable

import attrs

from pragmatic_ddd.application.outbox.batch import Sender
from pragmatic_ddd.application.outbox.delivery import LaneDelivery
from pragmatic_ddd.application.outbox.health import BrokerHealth
from pragmatic_ddd.application.outbox.lane_board import LaneBoard
from pragmatic_ddd.application.outbox.settlement import Settlement
from pragmatic_ddd.application.outbox.slow_sends import log_slow_send
from pragmatic_ddd.application.outbox.watchdog import Watch, watchdog
from pragmatic_ddd.ports.metrics import PublishPath
from pragmatic_ddd.ports.outbox_message import ClaimedMessage


@attrs.define(kw_only=True, eq=False)
class EagerWorker:
    """Takes lanes from the board, sends what they have, and puts down what became of it.

    Attributes:
        board: The lanes.
        delivery: Sends.
        health: Whether anything may be sent, and whether it is a probe.
        leave_to_relay: Wakes the relay when the broker is back; never raises.
        send_timeout: When a send is overdue.
        replace: Starts another worker, and returns whether it did; this one then ends.
    """

    board: LaneBoard
    delivery: LaneDelivery
    health: BrokerHealth
    leave_to_relay: Callable[[int], None]
    send_timeout: dt.timedelta
    replace: Callable[[], bool]
    _sender: Sender = attrs.field(factory=Sender, init=False)
    _is_replaced: bool = attrs.field(default=False, init=False)
    # How many confirmations of the current lane the coordinator already has.
    _recorded: int = attrs.field(default=0, init=False)
    _reported: object = attrs.field(default=None, init=False)

    def run(self) -> None:
        """Work until the board is closed and empty, or aborted."""
        board = self.board
        watch = watchdog().watching(self.send_timeout.total_seconds(), self._on_slow)
        while not self._is_replaced and (run := board.next_run()) is not None:
            lane, claims = run
            board.finish(lane, self._deliver(claims, board, watch))
            # Prepared here, so that it does not delay the next send.
            self._sender, self._recorded, self._reported = Sender(), 0, None

    def _deliver(self, claims: list[ClaimedMessage], board: LaneBoard, watch: Watch) -> Settlement:
        setbacks = self.health.setbacks
        is_probe = self.health.is_away
        may_send = self.health.allowance(1)

        def stopped() -> bool:
            return not may_send or board.is_aborted or self.health.setbacks != setbacks

        with watch:
            outcome = self.delivery.deliver(claims, stopped=stopped, sender=self._sender)
        if is_probe and may_send:
            self._end_probe(outcome)
        del outcome.sent[: self._recorded]
        return outcome

    def _on_slow(self) -> float:
        """In the watchdog's thread: record what is confirmed, and let other lanes proceed."""
        sender, confirmed = self._sender, Settlement()
        confirmed.sent += sender.results.sent[self._recorded :]
        if confirmed:
            self._recorded += len(confirmed)
            self.board.record(confirmed)
        call, timeout = sender.call, self.send_timeout.total_seconds()
        remaining = timeout - sender.call_seconds
        if call is None or remaining > 0:
            return remaining
        if call is not self._reported and not self.health.is_away:
            self._reported = call
            log_slow_send(PublishPath.EAGER, call[0], self.send_timeout)
        self._is_replaced = self._is_replaced or self.replace()
        return timeout

    def _end_probe(self, outcome: Settlement) -> None:
        if outcome.sent:
            self.leave_to_relay(0)  # it may sleep until the next probe: wake it
        elif len(outcome.untried) == len(outcome):
            self.health.give_back_probe()
