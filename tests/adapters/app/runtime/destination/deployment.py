"""Programs with different destinations on one outbox table."""

import contextlib
import itertools
import secrets

import pytest
import sqlalchemy as sa

from pragmatic_ddd_app import Application, Router
from pragmatic_ddd_local import InMemoryEventManager
from pragmatic_ddd_orjson import EventTypeRegistry, OrjsonEventSerializer
from pragmatic_ddd_redis import RedisConfig, RedisStreamsEventManager
from pragmatic_ddd_sqlalchemy.tables import outbox_message
from tests.support import servers
from tests.support.brokers.topics import only
from tests.support.durable.service import Step, publish, rows
from tests.support.hand_wired import HandWiredProgram
from tests.support.waiting import eventually

with_redis = pytest.mark.service("redis")


class Deployment:
    """A program with a topic sends to Redis, and one without has no broker.

    Attributes:
        handled: The group and the label of each call of the subscriber. By hand, it has no group.
    """

    def __init__(self, database, new_engine):
        self.database = database
        self.new_engine = new_engine
        self.suffix = f"-{secrets.token_hex(4)}"
        self.running = contextlib.ExitStack()
        self.handled = []
        self._numbers = itertools.count()

    def broker(self, topic):
        if topic is None:
            return {}
        return {"broker": servers.redis_url(), "topic": topic + self.suffix}

    def app(self, topic=None, *, group="shop", settings=(), from_topic=None, start=None, **options):
        router = Router()

        @router.subscriber("note", topic=from_topic and from_topic + self.suffix, start=start)
        def note(event: Step):
            self.handled.append((group, event.label))

        return Application.service(
            "shop",
            self.new_engine(),
            metadata=sa.MetaData(),
            routers=[router],
            group=group,
            settings={"outbox.poll-interval": "50ms"} | dict(settings),
            **{"events": [Step]} | self.broker(topic) | options,
        )

    def hand_wired(self, topic=None, **options):
        serializer = OrjsonEventSerializer(EventTypeRegistry(Step))

        def note(event):
            self.handled.append((None, event.label))

        if topic is None:
            events = InMemoryEventManager(serializer)
            events.register_subscriber("note", Step, note)
        else:
            config = RedisConfig(url=servers.redis_url())
            events = RedisStreamsEventManager(config, serializer, only(topic + self.suffix))
        settings = {"outbox.poll-interval": "50ms"}
        return HandWiredProgram(self.new_engine(), serializer, events, settings, **options)

    def start(self, program):
        return self.running.enter_context(program)

    def serve(self, program):
        """Start a program, and wait until it has sent a commit."""
        started = self.start(program)
        self.receipt(self.commit(started))
        return started

    def commit(self, program=None):
        label = chr(ord("a") + next(self._numbers))
        publish(program or self.hand_wired(is_eager=False), label)
        return label

    def row(self, label):
        with self.database.connect() as connection:
            return connection.execute(sa.select(outbox_message).filter_by(aggregate_id=label)).one()

    def receipt(self, label):
        eventually(lambda: self.row(label).status == "SENT")
        return self.row(label).receipt

    def wait_until_handled(self, group, label):
        eventually(lambda: (group, label) in self.handled)

    def recorded(self):
        found = rows(self.database, "SELECT destination, consumer_group FROM outbox_destination")
        return [(name.replace(self.suffix, ""), group) for name, group in found]

    def groups(self):
        found = rows(self.database, "SELECT consumer_group FROM durable_subscription")
        return {group for (group,) in found}
