"""The connector's properties, and how those in Kafka Connect differ from them."""

import re
import zlib
from collections.abc import Mapping

import attrs

from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd_cdc.config import MAX_NAME_LENGTH, CdcConfig
from pragmatic_ddd_cdc.transaction_log import ITransactionLog
from pragmatic_ddd_cdc.transforms import (
    COLUMNS,
    DROP_PREFIXES,
    PUBLISHED_PATTERN,
    TYPES,
    published_names,
    regex_literal,
    routed_topic,
    routes_of,
)
from pragmatic_ddd_sqlalchemy import SqlAlchemyOutboxStore
from pragmatic_ddd_sqlalchemy.primitives.sql import schema_of

_TEXT_CONVERTER = "org.apache.kafka.connect.storage.StringConverter"
_REQUEST_OVERHEAD_BYTES = 4096

_ADDRESS = ("database.hostname", "database.port")
_TABLE = ("connector.class", "database.dbname", "table.include.list")
# With other values, the connector may commit an offset past a row that Kafka does not have.
_ESSENTIAL_PREFIXES = (
    "database.initial.statements",
    *_TABLE,
    *("column.", "database.exclude.", "database.include.", "schema.exclude.", "schema.include."),
    *("table.exclude.", "errors.tolerance", "event.processing.", "gtid.source.", "skipped."),
    *("inconsistent.schema.", "offset.mismatch.", "lsn.flush.mode", "publication.", "slot.name"),
    *("snapshot.mode", "snapshot.include.", "snapshot.select.", "topic.prefix"),
    *("snapshot.locking.", "snapshot.isolation.", "post.processors", "producer.override.acks"),
    *DROP_PREFIXES,
)
_RESERVED_PREFIXES = (
    *_ESSENTIAL_PREFIXES,
    *_ADDRESS,
    *("transforms", "predicates", "key.converter", "value.converter", "header.converter"),
    *(
        "topic.heartbeat.",
        "topic.naming.",
        "topic.delimiter",
        "schema.history.internal.kafka.topic",
    ),
    *("producer.override.enable.idempotence", "producer.override.partitioner."),
    *("producer.override.retries", "snapshot.max.threads", "signal."),  # these can reorder events
)


def default_name(store: SqlAlchemyOutboxStore) -> str:
    """Join the names of the database, schema and table. A checksum replaces what is invalid."""
    parts = store.engine.url.database, schema_of(store.table, store.engine), store.table.name
    full = "_".join(filter(None, parts))
    name = re.sub(r"^[0-9]|[^a-z0-9_]", "_", full.lower())
    if name == full and len(name) <= MAX_NAME_LENGTH:
        return name
    return f"{name[: MAX_NAME_LENGTH - 9]}_{zlib.crc32(full.encode()):08x}"


def heartbeat_topic(name: str) -> str:
    """Return the topic whose records move the offset of an idle connector."""
    return f"cdc-heartbeat.{name}"


def history_topic(name: str) -> str:
    """Return the topic in which Debezium keeps the table's schema, on MariaDB and MySQL."""
    return f"cdc-history.{name}"


def check_extra_properties(settings: CdcConfig) -> None:
    """Raise ``ConfigurationError`` if ``cdc.properties`` would weaken a guarantee."""
    names = settings.extra_properties
    if reserved := [
        name for name in names if name.startswith(_RESERVED_PREFIXES) or name == "name"
    ]:
        problem = f"cdc.properties must not set {', '.join(reserved)}: delivery depends on it"
        raise ConfigurationError([problem])


def source_properties(
    *,
    name: str,
    settings: CdcConfig,
    store: SqlAlchemyOutboxStore,
    log: ITransactionLog,
    kafka: str,
    drops_jobs: bool = False,
) -> dict[str, str]:
    """Return the generated properties, other than the transforms."""
    url, is_postgresql = store.engine.url, store.engine.dialect.name == "postgresql"
    host, user = settings.database_host or url.host, settings.database_user or url.username
    if not host or not user:
        missing = "user" if host else "host"
        raise ConfigurationError([f"the engine's URL has no {missing}: set cdc.database-{missing}"])
    port = settings.database_port or url.port or (5432 if is_postgresql else 3306)
    table = regex_literal(str(log.table))
    quoted = log.table.quoted('"' if is_postgresql else "`")
    condition = log.guarded(store.cdc.snapshot_condition)
    columns = (*COLUMNS, "status") if drops_jobs else COLUMNS
    history = {
        "schema.history.internal.kafka.bootstrap.servers": settings.kafka_bootstrap_servers
        or kafka,
        "schema.history.internal.kafka.topic": history_topic(name),
    }
    return {
        "name": name,
        **log.properties(),
        **({} if is_postgresql else history),
        "database.hostname": host,
        "database.port": str(port),
        "database.user": user,
        "database.password": settings.database_password,
        "topic.prefix": name,
        "table.include.list": table,
        "column.include.list": rf"{table}\.(?:{'|'.join(columns)})",
        "skipped.operations": "u,d,t",
        # If the log no longer has the offset, a new snapshot sends what is not confirmed.
        "snapshot.mode": "when_needed",
        "snapshot.select.statement.overrides": log.table.quoted(),
        f"snapshot.select.statement.overrides.{log.table.quoted()}": (
            f"SELECT * FROM {quoted} WHERE {condition} ORDER BY id"  # noqa: S608  # quoted
        ),
        "topic.heartbeat.prefix": heartbeat_topic(name).partition(".")[0],
        "heartbeat.interval.ms": "500",
        "poll.interval.ms": "10",
        "max.queue.size.in.bytes": str(64 * 1024 * 1024),
        "extended.headers.enabled": "false",
        "errors.tolerance": "none",
        "key.converter": _TEXT_CONVERTER,
        "value.converter": _TEXT_CONVERTER,
        "header.converter": _TEXT_CONVERTER,
        "producer.override.acks": "all",
        "producer.override.enable.idempotence": "true",
        "producer.override.max.in.flight.requests.per.connection": "5",
        "producer.override.batch.size": str(128 * 1024),
        "producer.override.max.request.size": str(
            store.largest_record_bytes + _REQUEST_OVERHEAD_BYTES
        ),
    }


@attrs.frozen
class Drift:
    """Compares the properties in Kafka Connect with those that the application expects."""

    expected: Mapping[str, str]
    actual: Mapping[str, str]

    @property
    def names(self) -> list[str]:
        """The properties that differ. Their values may be secret."""
        names = self.expected.keys() | self.actual.keys()
        return sorted(name for name in names if self.expected.get(name) != self.actual.get(name))

    @property
    def route_differences(self) -> list[str]:
        """Describes each event type that the connector sends to another topic, or may drop."""
        found = []
        for name in sorted(routes_of(self.expected).keys() | routes_of(self.actual).keys()):
            actual, expected = routed_topic(self.actual, name), routed_topic(self.expected, name)
            if actual != expected:
                found.append(_difference(f"the topic of {name}", actual, expected))
        actual_names = published_names(self.actual)
        for name in sorted(published_names(self.expected) ^ actual_names):
            states = ("known", "unknown") if name in actual_names else ("unknown", "known")
            found.append(_difference(f"the event {name}", *states))
        return found

    @property
    def publishes_jobs(self) -> bool:
        """Whether the connector was not created for an ``Application``, which expects that."""
        return PUBLISHED_PATTERN in self.expected and PUBLISHED_PATTERN not in self.actual

    @property
    def descriptions(self) -> list[str]:
        """Describes the routes and the properties that differ, without secrets."""
        names = self.names
        if routes := self.route_differences:
            names = [name for name in names if name.partition(".topic_")[0] != "transforms"]
            names = [name for name in names if name != PUBLISHED_PATTERN]
        return routes + [
            _difference(name, self.actual.get(name), self.expected.get(name))
            if name in ("database.user", *_ADDRESS)
            else name
            for name in names
        ]

    @property
    def of_source(self) -> list[str]:
        """The differences that suggest that the connector belongs to another outbox."""
        return [name for name in self.names if name in (*_ADDRESS, *_TABLE)]

    @property
    def unsafe(self) -> list[str]:
        """The differences with which the connector's offset does not prove delivery."""
        # A slot identifies its server, but a position in a binary log does not.
        prefixes = (*_ESSENTIAL_PREFIXES, *(() if "slot.name" in self.expected else _ADDRESS))
        return [
            name
            for name in self.names
            if name.startswith(prefixes)
            or (_is_transform_type(name) and name in self.actual and self.actual[name] not in TYPES)
            or (name == "transforms" and "event" not in self.actual.get(name, "").split(","))
        ]


def _difference(what: str, actual: str | None, expected: str | None) -> str:
    return f"{what} ({actual or 'none'}, expected {expected or 'none'})"


def _is_transform_type(name: str) -> bool:
    return name.startswith("transforms.") and name.endswith(".type")
