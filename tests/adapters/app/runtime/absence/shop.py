"""A service on Redis whose days pass at once, and whose broker can be made to forget."""

import collections
import contextlib
import datetime as dt

import sqlalchemy as sa

from pragmatic_ddd import Job
from pragmatic_ddd_app import Application, Router, enqueue
from pragmatic_ddd_redis.topology import streams_of
from pragmatic_ddd_sqlalchemy import SqlAlchemyOutboxStore
from tests.support import servers
from tests.support.durable.aging import age_tables
from tests.support.durable.service import PATIENCE, TABLES, Echo, Step, change, publish, rows
from tests.support.shops.redis import a_client, forget, unique
from tests.support.waiting import eventually

DAY = dt.timedelta(days=1)
WEEK = 7 * DAY
_PARTITIONS = 2


class Invoice(Job, name="absence.invoice"):
    label: str


class Shop:
    """The first letter of a label is its aggregate.

    Attributes:
        subscribers: The events of each subscriber in the next release that starts.
        handled: The labels that each subscriber has handled.
    """

    def __init__(self, engine):
        self.engine = engine
        self.topic = unique("absence")
        self.group = "shop"
        self.streams = streams_of(self.topic, _PARTITIONS)
        self.store = SqlAlchemyOutboxStore(engine)
        self.subscribers = {"ledger": [Step, Echo], "invoices": [Invoice]}
        self.handled = collections.defaultdict(list)
        self.settings = {
            "redis.partitions": _PARTITIONS,
            "outbox.poll-interval": "50ms",
            "durable.poll-interval": "50ms",
        }
        self._metadata = sa.MetaData()  # shared, so that each application reuses compiled SQL
        self._exit = contextlib.ExitStack()
        self.redis = self._exit.enter_context(a_client())
        self._exit.callback(forget, self.redis, self.topic)
        self._exit.callback(self.store.close)
        self._apps = self._exit.enter_context(contextlib.ExitStack())

    def close(self):
        self._exit.close()

    def stop_all(self):
        self._apps.close()

    def app(self, settings=(), **options):
        router = Router()
        for name, kinds in self.subscribers.items():
            for kind in kinds:
                router.subscriber(name)(self._handler(name, kind))
        defaults = {"broker": servers.redis_url(), "topic": self.topic}
        app = Application.service(
            self.group,
            self.engine,
            metadata=self._metadata,
            events=[Step, Echo, Invoice],
            routers=[router],
            settings=self.settings | dict(settings),
            **defaults | options,
        )
        self._apps.callback(app.shutdown)
        return app

    def send(self, labels, kind=Step):
        """Send from a web process, which neither consumes nor purges."""
        self.send_all([(kind, label) for label in labels.split()])

    def send_all(self, events):
        with self.app(roles="write") as app:
            for kind, label in events:
                if kind is Invoice:
                    with app.session() as session, session.begin():
                        enqueue(session, Invoice(label=label))
                else:
                    publish(app, label, kind)
        if self._has_unsent():
            with self.app(roles="relay"):
                eventually(lambda: not self._has_unsent())

    def work(self, **options):
        """Run a worker until it has handled what the broker has."""
        app = self.app(roles="consume")
        app.start(**options)
        self.drain(app)
        app.shutdown()

    def heartbeat(self, subscriber):
        """Act as a live worker of that subscriber, whose consumer is behind."""
        table = TABLES.subscriptions
        now = dt.datetime.now(dt.UTC)
        change(self.engine, table, table.c.subscriber == subscriber, served_at=now)

    def drain(self, app):
        eventually(self.is_read)
        assert app.wait_until_idle(PATIENCE)

    def is_read(self):
        return all(self._unread(stream) == [] for stream in self.streams)

    def purge_outbox(self, older_than=WEEK, batch_size=1000):
        while self.store.purge(older_than=older_than, batch_size=batch_size) == batch_size:
            pass

    def purge_deliveries(self, app):
        app._lifecycle.runtime.durable.monitor.purge.finish(lambda: False)

    def pass_time(self, duration):
        """Age the rows, and the stream entries, whose ids are their times."""
        age_tables(self.engine, duration)
        for stream in filter(self.redis.exists, self.streams):
            self._age_stream(stream, duration // dt.timedelta(milliseconds=1))

    def expire(self, keep=lambda count: 0):
        """Delete the oldest entries of each stream, but keep some of the unread ones."""
        for stream in filter(self.redis.exists, self.streams):
            self.redis.xtrim(stream, maxlen=keep(len(self._unread(stream))), approximate=False)

    def forget_position(self):
        for stream in filter(self.redis.exists, self.streams):
            self.redis.xgroup_destroy(stream, self.group)

    def skip_backlog(self):
        for stream in self.streams:
            self.redis.xgroup_setid(stream, self.group, "$")

    def _handler(self, name, kind):
        def handle(event):
            self.handled[name].append(event.label)

        handle.__annotations__ = {"event": kind}
        handle.__qualname__ = f"{name}_{kind.__name__}"
        return handle

    def _has_unsent(self):
        return rows(self.engine, "SELECT id FROM outbox_message WHERE sent_at IS NULL")

    def _unread(self, stream):
        if not self.redis.exists(stream):
            return []
        for group in self.redis.xinfo_groups(stream):
            if group["name"] == self.group.encode():
                later = self.redis.xrange(stream, b"(" + group["last-delivered-id"])
                return [None] * group["pending"] + later
        return self.redis.xrange(stream)

    def _age_stream(self, stream, milliseconds):
        def aged(entry_id):
            time, sequence = map(int, entry_id.split(b"-"))
            return f"{max(time - milliseconds, 0)}-{sequence}"

        entries = self.redis.xrange(stream)
        groups = self.redis.xinfo_groups(stream)
        before = self.redis.xinfo_stream(stream)
        assert not any(group["pending"] for group in groups)
        with self.redis.pipeline() as commands:
            commands.delete(stream)
            for entry_id, fields in entries:
                commands.xadd(stream, fields, id=aged(entry_id))
            for group in groups:
                position = aged(group["last-delivered-id"])
                commands.xgroup_create(stream, group["name"], position, mkstream=True)
            if entries or groups:  # Redis must still show that it has deleted entries
                last_id = aged(before["last-generated-id"])
                added = before["entries-added"]
                commands.execute_command("XSETID", stream, last_id, "ENTRIESADDED", added)
            commands.execute()
