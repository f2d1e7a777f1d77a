"""The settings of a ``BrokerAdapter``."""

import datetime as dt

import attrs
from attrs import validators

from pragmatic_ddd.application.inputs.arguments import between, non_blank

_DURATION = between(dt.timedelta(milliseconds=1), dt.timedelta(hours=1))


@attrs.frozen(kw_only=True)
class BrokerAdapterConfig:
    """The settings that every ``BrokerAdapter`` has.

    Attributes:
        partitions: The number of partitions of every topic. An event goes to the partition
            ``crc32(aggregate_id) % partitions``, so all processes must use the same number.
        largest_body_bytes: The size above which an event is rejected before its commit. Leave room
            for the headers within the broker's own limit. A received event is dead-lettered if it
            exceeds both this size and 8 MiB, which is also the limit if none is set.
        largest_header_bytes: The same before a commit for all headers of a ``WireMessage``,
            counted as lines of ``name: value``. Leave about 6 KiB for those of a dead letter.
        timeout: The longest that one of the adapter's methods may take.
        consumer_group: The consumer group. The application's ``group=`` overrides it. If neither
            is set, it is the setting ``<config_prefix>.consumer-group``, or the service's name.
        max_attempts: The number of attempts after which the consumer dead-letters a message.
            An application's subscribers have their own limit.
        retry_backoff_base: The backoff before the second of those attempts. It doubles after each
            failure, up to 30 seconds.
        shutdown_timeout: How long a shutdown waits for the messages that are being handled.
    """

    partitions: int = attrs.field(default=1, validator=between(1, 256))
    largest_body_bytes: int | None = attrs.field(
        default=None, validator=validators.optional(between(1, 2**31))
    )
    largest_header_bytes: int | None = attrs.field(
        default=None, validator=validators.optional(between(1, 2**31))
    )
    timeout: dt.timedelta = attrs.field(default=dt.timedelta(seconds=5), validator=_DURATION)
    consumer_group: str | None = attrs.field(
        default=None, validator=validators.optional(non_blank())
    )
    max_attempts: int = attrs.field(default=16, validator=between(1, 2**31))
    retry_backoff_base: dt.timedelta = attrs.field(
        default=dt.timedelta(seconds=1), validator=_DURATION
    )
    shutdown_timeout: dt.timedelta = attrs.field(
        default=dt.timedelta(seconds=10), validator=_DURATION
    )
