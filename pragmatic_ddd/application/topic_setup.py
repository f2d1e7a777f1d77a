"""The options and results of ``pragmatic-ddd topics``, which broker adapters implement."""

import enum
from collections.abc import Iterable
from typing import Literal

import attrs
from attrs import validators

from pragmatic_ddd.application.inputs.arguments import between, check_non_blank, of_type, safe_repr

__all__ = ["PositionChange", "SeekResult", "SetupResult", "SetupStatus", "TopicOptions"]


def _broker_names(names: Iterable[str]) -> tuple[str, ...]:
    if isinstance(names, str):
        raise TypeError(f"broker_names must be a list of names, got the string {names!r}")
    found = set(names)
    for name in found:
        check_non_blank("broker_names", name)
    return tuple(sorted(found))


def _check_start(_options: object, _field: object, value: object) -> None:
    if value not in (None, "now", "start"):
        raise ValueError(f"start_from must be 'now', 'start' or None, got {safe_repr(value)}")


@attrs.frozen(kw_only=True)
class TopicOptions:
    """How missing topics are created. Existing ones are only compared with these options.

    Attributes:
        queues: The number of Kafka partitions (default 12), or of RocketMQ queues on each broker
            (default 8).
        replication: Kafka's replication factor. The default is the cluster's.
        broker_names: The RocketMQ brokers that hold new topics. Required if there are several
            brokers. A topic on more than one is pinned.
        start_from: Only for ``set_start_positions``. Where a group begins in the topics that are
            new to it: ``"now"`` skips the earlier events, and ``"start"`` delivers them.
        dry_run: Whether to report without creating anything.
    """

    queues: int | None = attrs.field(default=None, validator=validators.optional(between(1, 1024)))
    replication: int | None = attrs.field(
        default=None, validator=validators.optional(between(1, 32))
    )
    broker_names: tuple[str, ...] = attrs.field(default=(), converter=_broker_names)
    start_from: Literal["now", "start"] | None = attrs.field(default=None, validator=_check_start)
    dry_run: bool = attrs.field(default=False, validator=of_type(bool))


class SetupStatus(enum.StrEnum):
    """What happened to a topic or consumer group.

    Attributes:
        CREATED: It was missing and has been created.
        MISSING: It was not created, because this is a dry run or the service only reads the topic.
        EXISTS: It already exists.
        DIFFERS: It exists and is usable, but does not match the options. It was not changed.
        FAILED: It could not be created, or it exists in a form that the application cannot use.
    """

    CREATED = "created"
    MISSING = "missing"
    EXISTS = "exists"
    DIFFERS = "differs"
    FAILED = "failed"


@attrs.frozen
class SetupResult:
    """The result for one topic or consumer group.

    Attributes:
        kind: ``topic``, ``group``, or ``position`` for where the group starts in a topic.
        name: Its name on the broker.
        status: What happened.
        detail: Its layout, and any difference or error.
    """

    kind: str
    name: str
    status: SetupStatus
    detail: str


@attrs.frozen
class FaultyTopic(SetupResult):
    """The result for a topic with a fault that only its owner should repair.

    Attributes:
        description: The detail without the repair.
        blocks_reading: Whether consumers cannot read all of the topic's messages.
    """

    description: str = attrs.field(repr=False)
    blocks_reading: bool = attrs.field(default=False, repr=False)


@attrs.frozen(kw_only=True)
class PositionChange:
    """What ``topics seek`` does in one partition.

    Attributes:
        partition: A Kafka partition's number, a Redis stream, or a RocketMQ broker and queue.
        old_offset: The offset of the next message before the change, if there was a position. On
            Redis, an offset counts the entries that were added to the stream before it.
        new_offset: That after the change.
        gap: The gap that the change ends, if one is known.
    """

    partition: str
    old_offset: int | None
    new_offset: int
    gap: str | None


@attrs.frozen
class SeekResult:
    """The result of ``topics seek``.

    Attributes:
        group: The consumer group.
        partitions: The changed partitions. After ``"after-gap"``, it is empty if there was no gap.
        detail: What the broker did, if it keeps the position itself. ``partitions`` is then empty.
    """

    group: str
    partitions: tuple[PositionChange, ...]
    detail: str = ""
