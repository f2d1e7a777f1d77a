"""Programs with different destinations on one outbox table."""

import contextlib
import datetime as dt
import itertools
import json
import secrets
import time
import types

import pytest
import sqlalchemy as sa

from pragmatic_ddd.application.outbox.destination import gate, rule
from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd_app import Application, Router
from pragmatic_ddd_local import InMemoryEventManager
from pragmatic_ddd_orjson import EventTypeRegistry, OrjsonEventSerializer
from pragmatic_ddd_redis import RedisConfig, RedisStreamsEventManager
from pragmatic_ddd_sqlalchemy.tables import outbox_message
from tests.adapters.app.runtime.destination.hand_wired import HandWiredProgram
from tests.support import servers
from tests.support.brokers.topics import only
from tests.support.durable.service import HOUR, Step, change, publish, rows
from tests.support.waiting import eventually

_URLS = {
    "kafka": f"kafka://{servers.kafka_bootstrap()}",
    "rabbitmq": servers.rabbitmq_url(),
    "redis": servers.redis_url(),
    "rocketmq": f"rocketmq://{servers.rocketmq_name_server()}",
}


def gate_of(program):
    if isinstance(program, HandWiredProgram):
        return program.gate
    return program._lifecycle.runtime._gate


def is_refused(program):
    if isinstance(program, HandWiredProgram):
        return program.gate.refusal is not None
    return "destination" in program.health().components


class Deployment:
    """A program is named like its destination. Its group is the part after the colon.

    It is an ``Application``, unless it is ``in-process`` or the test passes ``by_hand=True``.
    """

    def __init__(self, database, new_engine):
        self.database = database
        self.new_engine = new_engine
        self.suffix = f"-{secrets.token_hex(4)}"
        self.running = contextlib.ExitStack()
        self._numbers = itertools.count()
        self._handled_by = {}

    def app(self, program, settings=(), *, url=None, **options):
        kind, _, group = program.partition(":")
        router = Router()

        @router.subscriber("note")
        def note(event: Step):
            self._handled_by[event.label] = program

        defaults = {"routers": [router]}
        if kind in _URLS:
            defaults = {"broker": _URLS[kind], "topic": group + self.suffix, "roles": "write,relay"}
        return Application.service(
            group,
            self.new_engine(url or self.database.url),
            metadata=sa.MetaData(),
            events=[Step],
            # The check of the group would otherwise refuse some starts first.
            settings={"durable.served-elsewhere": "shop,billing", "outbox.poll-interval": "50ms"}
            | dict(settings),
            **defaults | options,
        )

    def hand_wired(self, program, settings=(), *, url=None, event_manager=None, **options):
        kind, _, topic = program.partition(":")
        serializer = OrjsonEventSerializer(EventTypeRegistry(Step))

        def note(event):
            self._handled_by[event.label] = program

        if kind == "redis":
            config = RedisConfig(url=_URLS[kind])
            events = RedisStreamsEventManager(config, serializer, only(topic + self.suffix))
        else:
            events = (event_manager or InMemoryEventManager)(serializer)
        if kind == "in-process":
            events.register_subscriber("note", Step, note)
        engine = self.new_engine(url or self.database.url)
        settings = {"outbox.poll-interval": "50ms"} | dict(settings)
        return HandWiredProgram(engine, serializer, events, settings, **options)

    def start(self, program, settings=(), *, by_hand=False, **options):
        if by_hand or program == "in-process":
            return self.running.enter_context(self.hand_wired(program, settings, **options))
        app = self.app(program, settings, **options)
        if program.startswith(("kafka", "rocketmq")):
            app.create_topics(queues=1)
        return self.running.enter_context(app)

    def try_start(self, program, settings=(), **options):
        """Return the running program, or ``None`` if it was refused."""
        try:
            return self.start(program, settings, **options)
        except ConfigurationError as error:
            if "outbox.previous-destination" not in str(error):
                raise
            return None

    def serve(self, program, settings=(), **options):
        """Start a program, and check that its commit arrives."""
        app = self.start(program, settings, **options)
        assert self.arrival(self.commit(app)) == program
        return app

    def withdraw_move(self, old_app, old, new):
        """Start and stop a release that sends nothing, while the old one sends in the handover."""

        def hand_over(_seconds):
            assert self.arrival(self.commit(old_app)) == old

        settings = {"outbox.previous-destination": self.record()["present"]}
        clock = types.SimpleNamespace(monotonic=time.monotonic, sleep=hand_over)
        # The lock keeps the old process from noticing the move before it has sent.
        with pytest.MonkeyPatch.context() as patch, gate_of(old_app)._lock:
            patch.setattr(rule, "HANDOVER_SECONDS", HOUR.total_seconds())
            patch.setattr(gate, "time", clock)
            self.start(new, settings).shutdown()
        eventually(lambda: is_refused(old_app))

    def age_move(self):
        """Let the time pass for which the old processes wait for their successor."""
        payload = json.dumps(self.record() | {"since": 0})
        update = "UPDATE durable_timer SET payload = :payload WHERE outbox = '(destination)'"
        with self.database.begin() as connection:
            connection.execute(sa.text(update), {"payload": payload})

    def send_eagerly(self, app, program):
        """Another process's relay can take a row that was not claimed on insert, so repeat."""
        eventually(lambda: self.arrival(self.commit(app)) == program)

    def commit(self, app):
        label = chr(ord("a") + next(self._numbers))
        publish(app, label)
        return label

    def add_waiting_row(self, *, is_due=True):
        """Store an old event. One that is not due also waits while a relay is running."""
        label = chr(ord("a") + next(self._numbers))
        writer = self.hand_wired("in-process", is_eager=False)
        now = dt.datetime.now(dt.UTC)
        with writer.engine.begin() as connection:
            event = Step(aggregate_id=label, label=label)
            writer.outbox.recorder(connection).record("order", label, event)
            update = sa.update(outbox_message).filter_by(aggregate_id=label)
            due_at = now - HOUR if is_due else now + HOUR
            connection.execute(update.values(created_at=now - HOUR, due_at=due_at))
        return label

    def make_due(self):
        is_pending = outbox_message.c.status == "PENDING"
        change(self.database, outbox_message, is_pending, due_at=dt.datetime.now(dt.UTC) - HOUR)

    def row(self, label):
        with self.database.connect() as connection:
            return connection.execute(sa.select(outbox_message).filter_by(aggregate_id=label)).one()

    def arrival(self, label):
        """Wait until an event is sent, and return the program whose destination has it."""
        eventually(lambda: self.row(label).status == "SENT")
        receipt = self.row(label).receipt
        if receipt.startswith("in-process"):
            eventually(lambda: label in self._handled_by)
            return self._handled_by[label]
        broker = "rocketmq" if "offset" in receipt else "redis"
        return f"{broker}:{receipt.split()[-1].removesuffix(self.suffix)}"

    def record(self):
        query = "SELECT payload FROM durable_timer WHERE outbox = '(destination)'"
        [(payload,)] = rows(self.database, query)
        return json.loads(payload)

    def execute(self, statement):
        with self.database.begin() as connection:
            connection.exec_driver_sql(statement)
