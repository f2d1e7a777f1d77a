"""A hand-wired relay script, and its applications. Each prints what happens to it."""

import datetime as dt
import logging
import os
import sys
import time
from collections.abc import Sequence
from pathlib import Path

import attrs

from pragmatic_ddd.application.outbox import (
    OutboxRelay,
    OutboxRelayConfig,
    RelayApplication,
    RelayService,
)
from pragmatic_ddd.errors import (
    BrokerUnavailableError,
    OutboxStoreError,
    PartitionUnavailableError,
)
from pragmatic_ddd.ports import ClaimedMessage, OutboxMessage, Receipt
from pragmatic_ddd_local import InMemoryOutboxStore


def main(factory: str, command: str) -> None:
    logging.basicConfig(level=logging.INFO, format="%(levelname)s %(name)s: %(message)s")
    service = RelayService(application=globals()[factory]())
    sys.exit(service.run_once() if command == "once" else service.run())


def say(text: str) -> None:
    print(text, flush=True)


@attrs.define(eq=False)
class PrintingStore(InMemoryOutboxStore):
    def release(self, claimed: Sequence[ClaimedMessage]) -> int:
        say(f"released {len(claimed)}")
        return super().release(claimed)


class UnavailableStore(PrintingStore):
    def claim_pending(
        self, *, batch_size: int, lease: dt.timedelta, confirmed_token: str | None = None
    ) -> list[ClaimedMessage]:
        cause = ConnectionError("a detail of the driver")
        raise OutboxStoreError("no such table: outbox\nHINT: " + "x" * 20_000) from cause


@attrs.define
class PrintingPublisher:
    """Publishes once a file exists, so that a test can see it in the middle of a send."""

    longest_call: dt.timedelta = dt.timedelta(seconds=20)
    side_by_side: int = 1
    gate: Path | None = None

    def publish_stored(self, message: OutboxMessage) -> Receipt:
        say(f"publishing {message.message_id}")
        while self.gate is not None and not self.gate.exists():
            time.sleep(0.01)
        say(f"published {message.message_id}")
        return Receipt("")


class UnavailablePublisher(PrintingPublisher):
    def publish_stored(self, message: OutboxMessage) -> Receipt:
        raise BrokerUnavailableError(message.message_id, "topic", "connection refused")


@attrs.define
class PrintingLifecycle:
    name: str
    fails_to_start: bool = False
    fails_to_end: bool = False
    error: type[BaseException] = RuntimeError

    def start(self) -> None:
        say(f"start {self.name}")
        if self.fails_to_start:
            raise self.error(f"{self.name} cannot start")

    def shutdown(self) -> None:
        say(f"shutdown {self.name}")
        if self.fails_to_end:
            raise self.error(f"{self.name} cannot end")


def a_relay(publisher: PrintingPublisher | None = None, *, messages: int = 3) -> OutboxRelay:
    store = PrintingStore()
    for number in range(messages):
        store.store(
            [
                OutboxMessage(
                    message_id=f"m{number}",
                    aggregate_type="shop.order",
                    aggregate_id=str(number),
                    event_type="shop.order.paid",
                    payload=b"{}",
                )
            ]
        )
    config = OutboxRelayConfig(batch_size=2, poll_interval=dt.timedelta(minutes=5))
    return OutboxRelay(store=store, publisher=publisher or PrintingPublisher(), config=config)


def with_lifecycles() -> RelayApplication:
    return RelayApplication(
        relay=a_relay(), lifecycles=[PrintingLifecycle("a"), PrintingLifecycle("b")]
    )


def slow() -> RelayApplication:
    publisher = PrintingPublisher(gate=Path(os.environ["GATE"]))
    return RelayApplication(
        relay=a_relay(publisher), lifecycles=[PrintingLifecycle("a"), PrintingLifecycle("b")]
    )


def idle() -> RelayApplication:
    class Ready(PrintingLifecycle):
        def start(self) -> None:
            say("ready")

    return RelayApplication(relay=a_relay(messages=0), lifecycles=[Ready("a")])


def broker_down() -> RelayApplication:
    return RelayApplication(relay=a_relay(UnavailablePublisher()))


def one_broker_down_and_no_retention() -> RelayApplication:
    class Publisher(PrintingPublisher):
        def publish_stored(self, message: OutboxMessage) -> Receipt:
            if message.message_id == "m0":
                raise PartitionUnavailableError("m0", "topic", "connection refused")
            return Receipt("")

    class Report(PrintingLifecycle):
        def shutdown(self) -> None:
            say(f"rows: {[message.message_id for message in relay.store.messages()]}")

    config = OutboxRelayConfig(retention=dt.timedelta(microseconds=1))
    relay = attrs.evolve(a_relay(Publisher()), config=config)
    return RelayApplication(relay=relay, lifecycles=[Report("a")])


def database_down() -> RelayApplication:
    config = OutboxRelayConfig(poll_interval=dt.timedelta(minutes=5))
    relay = OutboxRelay(store=UnavailableStore(), publisher=PrintingPublisher(), config=config)
    return RelayApplication(relay=relay)


def never_in_time() -> RelayApplication:
    """A relay to which every lease seems over, as if its host had slept since the claim."""
    relay = attrs.evolve(a_relay(), monotonic=lambda: time.monotonic() + 3600)
    return RelayApplication(relay=relay)


def cannot_start() -> RelayApplication:
    lifecycles = [PrintingLifecycle("a"), PrintingLifecycle("b", fails_to_start=True)]
    return RelayApplication(relay=a_relay(), lifecycles=lifecycles)


def cannot_shut_down() -> RelayApplication:
    lifecycles = [PrintingLifecycle("a"), PrintingLifecycle("b", fails_to_end=True)]
    return RelayApplication(relay=a_relay(), lifecycles=lifecycles)


def exits_during_shutdown() -> RelayApplication:
    lifecycle = PrintingLifecycle("a", fails_to_end=True, error=SystemExit)
    return RelayApplication(relay=a_relay(), lifecycles=[lifecycle])


def known_shutdown_error() -> RelayApplication:
    lifecycle = PrintingLifecycle("a", fails_to_end=True, error=OutboxStoreError)
    return RelayApplication(relay=a_relay(), lifecycles=[lifecycle])
