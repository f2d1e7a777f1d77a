"""An outbox in its own database, with a connector and the privileges that the guide lists."""

import contextlib
import json
import secrets
import urllib.request
from collections.abc import Iterator

import attrs
import sqlalchemy as sa
from confluent_kafka import OFFSET_BEGINNING, Consumer, TopicPartition

from pragmatic_ddd.application.configuration import MappingConfigurationSource
from pragmatic_ddd.application.events import ConfigurableTopicResolver
from pragmatic_ddd.application.topic_setup import TopicOptions
from pragmatic_ddd.ports import OutboxMessage
from pragmatic_ddd_cdc import CdcConfig, CdcConnector, CdcError
from pragmatic_ddd_kafka.messages import ReceivedRecord
from pragmatic_ddd_kafka.topic_setup import create_topics
from pragmatic_ddd_sqlalchemy import SqlAlchemyOutboxStore, outbox_table
from tests.services.disposable import disposable
from tests.support.shops.kafka import a_config, eventually

PAID, SHIPPED = "shop.order.paid", "shop.order.shipped"
PARTITIONS = 5
SERVERS = {"postgresql": "postgresql-cdc", "mariadb": "mariadb-cdc", "mysql": "mysql"}

_POSTGRESQL_USERS = """\
CREATE ROLE {name} LOGIN REPLICATION
CREATE DATABASE {name} OWNER {name}
CREATE ROLE {name}_cdc LOGIN REPLICATION PASSWORD 'test'"""
_MYSQL_USERS = """\
CREATE DATABASE {name}
CREATE USER {name} IDENTIFIED BY 'test'
GRANT ALL ON {name}.* TO {name}
GRANT REPLICATION CLIENT ON *.* TO {name}
CREATE USER {name}_cdc IDENTIFIED BY 'test'
GRANT RELOAD, REPLICATION SLAVE, REPLICATION CLIENT ON *.* TO {name}_cdc"""


def a_message(message_id, **changes):
    values = {
        "message_id": message_id,
        "aggregate_type": "shop.order",
        "aggregate_id": "1",
        "aggregate_version": 1,
        "event_index": 0,
        "event_type": PAID,
        "event_version": 1,
        "payload": b'{"aggregate_id":"1","occurred_at":"2026-01-02T03:04:05+00:00"}',
    }
    return OutboxMessage(**(values | changes))


@attrs.define
class Outbox:
    name: str
    admin: sa.Engine
    store: SqlAlchemyOutboxStore
    connect_url: str
    cdc: CdcConnector = attrs.field(init=False)

    def __attrs_post_init__(self):
        self.cdc = self.connector()

    def connector(self, **changes):
        topics = {"event.topic.default": self.name, f"event.topic.{SHIPPED}": f"{self.name}.out"}
        values = {
            "store": self.store,
            "settings": CdcConfig(connect_url=self.connect_url, database_user=f"{self.name}_cdc"),
            "kafka": a_config(),
            "topics": ConfigurableTopicResolver(MappingConfigurationSource(topics)),
            "event_types": [PAID, SHIPPED],
            "source": "/shop",
        }
        return CdcConnector(**(values | changes))

    def reconnect_quickly(self):
        """By default, a task that has lost the binary log is restarted after 30 seconds."""
        properties = ("connect.keep.alive.interval.ms=2000",)
        self.cdc = self.connector(settings=attrs.evolve(self.cdc.settings, properties=properties))

    def in_mode(self, mode):
        return SqlAlchemyOutboxStore(self.store.engine, self.store.table, mode=mode)

    def create_topics(self):
        options = TopicOptions(queues=PARTITIONS)
        create_topics(a_config(), [self.name, f"{self.name}.out"], options, None)
        self.cdc.create_topics(options)
        eventually(lambda: not any("missing topics" in problem for problem in self.problems()))

    def start(self):
        self.create_topics()
        assert self.cdc.apply() == "created"
        self.wait_until_ready()

    def wait_until_ready(self, seconds=60):
        eventually(lambda: self.cdc.status().is_ready, self.cdc.status, seconds=seconds)

    def problems(self):
        return [finding.problem for finding in self.cdc.status().problems]

    def add(self, *ids):
        self.store.store([a_message(message_id) for message_id in ids])

    def confirm_all(self, seconds=60):
        def is_confirmed():
            with contextlib.suppress(CdcError):
                self.cdc.confirm()
            return not self.store.cdc.waiting_ids()

        eventually(is_confirmed, self.cdc.status, seconds=seconds)

    def wait_for_rejection(self, reason):
        def is_rejected():
            try:
                assert self.cdc.confirm() == 0
            except CdcError as error:
                return reason in str(error)
            return False

        eventually(is_rejected, self.cdc.status, seconds=60)

    def sql(self, *statements):
        with self.admin.connect().execution_options(no_parameters=True) as connection:
            results = [connection.exec_driver_sql(statement) for statement in statements]
            return results[-1].all() if results[-1].returns_rows else None

    def connect(self, method, path, body=None):
        request = urllib.request.Request(
            f"{self.connect_url}/connectors/{self.cdc.name}{path}",
            None if body is None else json.dumps(body).encode(),
            {"Content-Type": "application/json"},
            method=method,
        )
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request) as response:
            return json.loads(response.read() or "null")

    def stop(self):
        self.cdc._api.stop()

    def records(self, suffix=""):
        """Return what a topic contains now, without waiting for more."""
        settings = {"bootstrap.servers": a_config().bootstrap_servers, "group.id": self.name}
        with contextlib.closing(Consumer(settings | {"enable.auto.commit": False})) as consumer:
            parts = [
                TopicPartition(self.name + suffix, partition, OFFSET_BEGINNING)
                for partition in range(PARTITIONS)
            ]
            count = sum(consumer.get_watermark_offsets(part, timeout=30)[1] for part in parts)
            consumer.assign(parts)
            return [ReceivedRecord.of(consumer.poll(30)) for _ in range(count)]

    def sent_ids(self):
        return [dict(record.headers)["ce_id"].decode() for record in self.records()]


@contextlib.contextmanager
def database_server(kind, folder):
    """Yield a disposable server and its administrator's URL."""
    with disposable(SERVERS[kind], folder) as server:
        url = sa.make_url(server.url)
        if kind == "postgresql":
            yield server, url.set(drivername="postgresql+psycopg")
        else:
            yield server, url.set(drivername="mysql+pymysql", username="root", password="")


@contextlib.contextmanager
def an_outbox(url: sa.URL, connect_url, *, table="outbox_message", schema=None) -> Iterator[Outbox]:
    name = f"cdc_{secrets.token_hex(5)}"
    is_postgresql = url.get_backend_name() == "postgresql"
    server = sa.create_engine(url, isolation_level="AUTOCOMMIT", poolclass=sa.NullPool)
    with server.connect() as connection:
        for line in (_POSTGRESQL_USERS if is_postgresql else _MYSQL_USERS).splitlines():
            connection.exec_driver_sql(line.format(name=name))
    url = url.set(database=name)
    admin = sa.create_engine(url, isolation_level="AUTOCOMMIT", poolclass=sa.NullPool)
    engine = sa.create_engine(url.set(username=name, password="test"))
    store = SqlAlchemyOutboxStore(engine, outbox_table(sa.MetaData(), table, schema), mode="cdc")
    outbox = Outbox(name, admin, store, connect_url)
    if schema is not None:
        outbox.sql(
            f'CREATE SCHEMA "{schema}" AUTHORIZATION {name}',
            f'GRANT USAGE ON SCHEMA "{schema}" TO {name}_cdc',
        )
    store.table.metadata.create_all(engine)
    quoted = outbox.cdc._log.table.quoted('"' if is_postgresql else "`")
    outbox.sql(f"GRANT SELECT ON {quoted} TO {name}_cdc")
    try:
        yield outbox
    finally:
        outbox.cdc.close()
        if outbox.cdc._api.properties() is not None:
            if is_postgresql:
                outbox.stop()  # as `cdc remove` does: a deleted connector can still take its slot
            outbox.cdc._api.delete()
        outbox.cdc._log.remove()
        engine.dispose()
