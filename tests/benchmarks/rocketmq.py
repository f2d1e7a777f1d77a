"""Relay throughput to RocketMQ, compared with the bare client and between the two senders.

The native sender and the bare client send the same events to one topic with the same thread count,
in order per aggregate. The bare client keeps its events and receipts in memory.
"""

import datetime as dt
import secrets
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack
from typing import cast

import attrs

from pragmatic_ddd.application.configuration import MappingConfigurationSource
from pragmatic_ddd.application.events import ConfigurableTopicResolver
from pragmatic_ddd.application.outbox.relay.loop import OutboxRelay
from pragmatic_ddd.ports import OutboxMessage, Receipt
from pragmatic_ddd_orjson import EventTypeRegistry, OrjsonEventSerializer
from pragmatic_ddd_rocketmq import RocketMqConfig, RocketMqEventManager
from tests.benchmarks.counting import Counting
from tests.benchmarks.findings import Findings
from tests.benchmarks.handwritten_rocketmq import HandwrittenRocketMq
from tests.benchmarks.measurement import Contender, in_turn
from tests.services.admin import create_topic
from tests.support import servers
from tests.support.costs.databases import BenchDatabase, bench_database
from tests.support.costs.fill import Rows, refill
from tests.support.costs.orders import OrderChanged

_AGGREGATES = 500
_WARM_UP = 5_000  # brokers that have just been started compile what they do often


class _CountingRuns(Counting):
    @property
    def publishes_runs(self) -> bool:
        return cast("RocketMqEventManager", self.events).publishes_runs

    def publish_runs(
        self, runs: Sequence[Sequence[OutboxMessage]]
    ) -> Sequence[Sequence[Receipt | Exception]]:
        results = cast("RocketMqEventManager", self.events).publish_runs(runs)
        self.count(sum(isinstance(result, Receipt) for own in results for result in own))
        return results


def run(*, quick: bool) -> Findings:
    """Measure with the outbox on PostgreSQL."""
    rows = 2_000 if quick else 10_000
    findings = Findings()
    with ExitStack() as stack:
        topic = f"bench-{secrets.token_hex(6)}"
        create_topic(topic)
        logs = stack.enter_context(tempfile.TemporaryDirectory())
        events = stack.enter_context(_event_manager(topic, logs, "native"))
        builtin = stack.enter_context(_event_manager(topic, logs, "builtin"))
        library = servers.rocketmq_library()
        by_hand = stack.enter_context(
            HandwrittenRocketMq.on(topic, library=library, threads=events.side_by_side)
        )
        database = stack.enter_context(bench_database("postgresql"))
        measured = in_turn(
            {
                "relay": _relay(database, events, rows, _AGGREGATES),
                "bare": _bare(database, by_hand, rows),
                "native_unique": _relay(database, events, rows, None),
                "builtin_unique": _relay(database, builtin, rows, None),
            },
            rounds=3 if quick else 9,
        )
    findings.ratio("rocketmq_vs_bare", measured.ratio("relay", "bare"))
    findings.ratio("rocketmq_builtin_vs_native", measured.ratio("builtin_unique", "native_unique"))
    findings.medians("events_per_second.rocketmq", measured)
    return findings


def _event_manager(topic: str, logs: str, sender: str) -> RocketMqEventManager:
    config = RocketMqConfig(name_server=servers.rocketmq_name_server(), sender=sender)
    if sender == "native":
        library = servers.rocketmq_library()
        library_path = None if library is None else str(library)
        config = attrs.evolve(config, library=library_path, log_folder=logs)
    topics = ConfigurableTopicResolver(MappingConfigurationSource({"event.topic.default": topic}))
    serializer = OrjsonEventSerializer(EventTypeRegistry(OrderChanged))
    return RocketMqEventManager(config, serializer, topics)


def _relay(
    database: BenchDatabase, events: RocketMqEventManager, rows: int, aggregates: int | None
) -> Contender:
    store = database.store()

    def measure(count: int = rows) -> float:
        refill(database, Rows(count=count, aggregates=aggregates))
        publisher = _CountingRuns(events, count)
        relay = OutboxRelay(store=store, publisher=publisher)
        publisher.when_done = relay.stop
        started = time.perf_counter()
        relay.run()
        rate = count / (time.perf_counter() - started)
        database.check_all_sent()
        return rate

    measure(_WARM_UP)
    return measure


def _bare(database: BenchDatabase, by_hand: HandwrittenRocketMq, rows: int) -> Contender:
    refill(database, Rows(count=rows, aggregates=_AGGREGATES))
    claimed = database.store().claim_pending(batch_size=rows, lease=dt.timedelta(minutes=1))
    messages = [row.message for row in claimed]
    by_hand.send(messages[:1])  # alone: side by side, the client fails most of the first ones
    by_hand.send(messages[:_WARM_UP])
    return lambda: rows / by_hand.send(messages)
