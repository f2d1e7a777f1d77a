"""Reads from the receipts of sent rows where they went. Receipts are a stored format: ADR 0040."""

import datetime as dt
import re

import attrs
import sqlalchemy as sa

from pragmatic_ddd.application.outbox.destination.identity import IN_PROCESS
from pragmatic_ddd.ports import OutboxStatus
from pragmatic_ddd.ports.outbox_claim import STORED_RECEIPT
from pragmatic_ddd_sqlalchemy.rows import utc
from pragmatic_ddd_sqlalchemy.statements.table_sql import database_time

GROUP = "group"

_SAMPLED_ROWS = 100
_TOPIC_PATTERNS = {
    "rocketmq": re.compile(r"\S+ at offset \S+ on (\S+)"),
    "kafka": re.compile(r"([\w.-]+)/\d+(?:@\d+)?"),
    "redis": re.compile(r"\d+-\d+ on (\S+?)(?::\d+)?"),  # a partition's stream has a suffix
    "rabbitmq": re.compile(r".* to exchange (\S+) (?:with|for) routing key .*"),
}


@attrs.frozen(kw_only=True)
class Send:
    """One sent row.

    Attributes:
        kind: The kind of broker, ``group`` or ``in-process``.
        topic: The topic on a broker. A receipt does not name a group.
    """

    stored_at: dt.datetime
    sent_at: dt.datetime
    event_type: str
    kind: str
    topic: str | None = None


def read_sends(
    connection: sa.Connection,
    outbox: sa.Table,
    *,
    until: dt.datetime,
    after: dt.datetime | None = None,
    limit: int = _SAMPLED_ROWS,
    is_oldest_first: bool = False,
) -> list[Send]:
    """Return the latest sends up to a time, without those of connectors and custom managers."""
    columns = outbox.c
    query = sa.select(*columns["created_at", "sent_at", "event_type", "status", "receipt"])
    query = query.where(columns.sent_at <= until)
    if after is not None:
        query = query.where(columns.sent_at > after)
    query = query.order_by(columns.sent_at if is_oldest_first else columns.sent_at.desc())
    sends = []
    for row in connection.execute(query.limit(limit)):
        if row.status == OutboxStatus.SENT.value and (target := _parse(row.receipt or "")):
            kind, topic = target
            send = Send(
                stored_at=utc(row.created_at),
                sent_at=utc(row.sent_at),
                event_type=row.event_type,
                kind=kind,
                topic=topic,
            )
            sends.append(send)
    return sends


def read_latest_topics(connection: sa.Connection, outbox: sa.Table, broker: str) -> set[str]:
    """Return the topics of the latest sends that went to one kind of broker."""
    sends = read_sends(connection, outbox, until=database_time(connection, outbox))
    return {send.topic for send in sends if send.kind == broker and send.topic}


def is_local(receipt: str | None) -> bool:
    """Return whether a row went to its subscribers without a broker."""
    return receipt == STORED_RECEIPT or (receipt or "").startswith(f"{IN_PROCESS}:")


def _parse(receipt: str) -> tuple[str, str | None] | None:
    if receipt == STORED_RECEIPT:
        return GROUP, None
    if receipt.startswith(f"{IN_PROCESS}:"):
        return IN_PROCESS, None
    for broker, pattern in _TOPIC_PATTERNS.items():
        if match := pattern.fullmatch(receipt):
            return broker, match[1]
    return None
