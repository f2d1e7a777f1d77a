"""The service under test. Its relay and consumer run in the environment of their channel.

python -m tests.acceptance.faults.two_brokers.service relay|consumer CHANNEL ADDRESS FOLDER
"""

import datetime as dt
import json
import logging
import os
import sys
from pathlib import Path

import attrs
import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd import AggregateRoot, DomainEvent
from pragmatic_ddd.application.configuration import MappingConfigurationSource
from pragmatic_ddd.application.events import ConfigurableTopicResolver
from pragmatic_ddd.application.outbox import OutboxRelay, OutboxRelayConfig
from pragmatic_ddd_orjson import EventTypeRegistry, OrjsonEventSerializer
from pragmatic_ddd_rocketmq import RocketMqConfig, RocketMqEventManager
from pragmatic_ddd_rocketmq_grpc import RocketMqGrpcConfig, RocketMqGrpcEventManager
from pragmatic_ddd_sqlalchemy import SqlAlchemyOutboxStore, create_sqlite_engine, outbox_table
from tests.acceptance.tally import Arrival
from tests.support import servers


class EvenCounted(DomainEvent, name="two-brokers.even"):
    value: int


class OddCounted(DomainEvent, name="two-brokers.odd"):
    value: int


class Counter(AggregateRoot, name="two-brokers.counter"):
    """Its id decides the event type, so that aggregates can be divided between two topics."""

    id: int
    value: int = 0

    def increment(self) -> None:
        self.value += 1
        event_class = OddCounted if self.id % 2 else EvenCounted
        self.collect_event(event_class(aggregate_id=str(self.id), value=self.value))


SERIALIZER = OrjsonEventSerializer(EventTypeRegistry(EvenCounted, OddCounted))
METADATA = sa.MetaData()
OUTBOX = outbox_table(METADATA)
_COUNTERS = sa.Table(
    "counters",
    METADATA,
    sa.Column("id", sa.Integer, primary_key=True),
    sa.Column("version", sa.Integer, nullable=False),
    sa.Column("value", sa.Integer, nullable=False),
)
orm.registry().map_imperatively(Counter, _COUNTERS, version_id_col=_COUNTERS.c.version)


def main(role, channel, address, folder):
    """Run until standard input is closed."""
    logging.basicConfig(format="%(asctime)s %(levelname)s %(message)s")
    folder = Path(folder)
    events = _event_manager(channel, address, folder)
    if role == "relay":
        _relay(events, folder)
    else:
        _consume(events, folder)
    if "grpc" in channel:
        os._exit(0)  # a gRPC consumer would wait for its long poll
    events.shutdown()


def _event_manager(channel, address, folder):
    topics = _topics({"default": channel})
    if channel == "grpc":
        topics = _topics({"default": "on-a", OddCounted.event_type: "on-b"})
    if "grpc" in channel:
        config = RocketMqGrpcConfig(endpoints=address, consumer_group=channel)
        return RocketMqGrpcEventManager(config, SERIALIZER, topics)
    config = RocketMqConfig(name_server=address, consumer_group=channel)
    if channel == "remoting_native":
        library = servers.rocketmq_library()
        config = attrs.evolve(
            config,
            sender="native",
            library=library and str(library),
            log_folder=str(folder / "client"),
        )
    return RocketMqEventManager(config, SERIALIZER, topics)


def _topics(topics):
    settings = {f"event.topic.{name}": topic for name, topic in topics.items()}
    return ConfigurableTopicResolver(MappingConfigurationSource(settings))


def _relay(events, folder):
    config = OutboxRelayConfig(
        max_attempts=2,  # so that attempts counted during the outage end as failed rows
        poll_interval=dt.timedelta(seconds=0.2),
        backoff_cap=dt.timedelta(seconds=1),
    )
    store = SqlAlchemyOutboxStore(create_sqlite_engine(folder / "shop.db"), OUTBOX)
    with events, OutboxRelay(store=store, publisher=events, config=config):
        sys.stdin.read()


def _consume(events, folder):
    def record(event):
        arrival = Arrival(
            event_id=event.event_id,
            aggregate_id=event.aggregate_id,
            version=event.value,
            index=0,
            kind="event",
        )
        with (folder / "arrivals").open("a") as log:
            log.write(json.dumps(attrs.asdict(arrival)) + "\n")

    events.register_subscriber("even", EvenCounted, record)
    events.register_subscriber("odd", OddCounted, record)
    events.start()
    sys.stdin.read()


if __name__ == "__main__":
    main(*sys.argv[1:])
