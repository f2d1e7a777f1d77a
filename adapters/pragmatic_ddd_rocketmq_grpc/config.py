"""Configuration of the gRPC event manager: the keys ``rocketmq-grpc.*``."""

import datetime as dt
import ssl
from typing import Any, Self

import attrs
from attrs import validators

from pragmatic_ddd.application.configuration import bind
from pragmatic_ddd.application.inputs.arguments import (
    between,
    check_type,
    optional_secret,
    redacted_address,
    safe_repr,
)
from pragmatic_ddd.ports.configuration import IConfigurationSource
from pragmatic_ddd_rocketmq_grpc.client import Connection, Endpoints, load_client_library
from pragmatic_ddd_rocketmq_grpc.messages import MAX_DELAY
from pragmatic_ddd_rocketmq_remoting.client import Client
from pragmatic_ddd_rocketmq_remoting.protocol import Credentials
from pragmatic_ddd_rocketmq_remoting.routes import NameServers, is_name_servers
from pragmatic_ddd_rocketmq_remoting.settings import (
    is_backoff,
    is_group,
    is_namespace,
    is_send_timeout,
    is_shutdown_timeout,
)
from pragmatic_ddd_rocketmq_remoting.validation import checked_topic

_ZERO = dt.timedelta()
_MIN_POLL = dt.timedelta(milliseconds=100)
_MAX_POLL = dt.timedelta(seconds=20)
_MIN_INVISIBLE = dt.timedelta(seconds=10)
_MAX_INVISIBLE = dt.timedelta(hours=12)
_DELAY_SUFFIX = "-delay"


def _endpoints(_: object, attribute: "attrs.Attribute[str]", value: str) -> None:
    check_type(attribute.name, value, str)
    try:
        Endpoints.parse(value)
    except ValueError as error:
        raise ValueError(f"{attribute.name} = {redacted_address(value)}: {error}") from error


def _topic(_: object, attribute: "attrs.Attribute[Any]", value: str | None) -> None:
    if value is None:
        return
    check_type(attribute.name, value, str)
    try:
        checked_topic(value)
    except ValueError as error:
        raise ValueError(f"{attribute.name} = {safe_repr(value)}: {error}") from error


@attrs.frozen(kw_only=True)
class RocketMqGrpcConfig:
    """The settings of ``RocketMqGrpcEventManager``: ``rocketmq-grpc.endpoints`` and so on.

    The settings for consumer threads, retries and delays are for subscribers that are wired by
    hand. In an ``Application``, a subscriber's own ``concurrency=``, ``retry=`` and ``delay=``
    replace them.

    The event manager's ``longest_call``, the maximum duration of one send, is about three times
    ``send_timeout``, plus 1 s.

    Attributes:
        endpoints: The proxy's ``host:port``, or several IPv4 addresses separated by semicolons.
        namespace: The namespace of a hosted service. Apache's 5.3 proxy ignores it.
        consumer_group: The name shared by a service's processes. Required if there are subscribers,
            and must exist as an orderly group. Dead letters go to the topic
            ``<group>-dead-letter``. If it is not set, ``Application.service`` uses its own name.
        send_timeout: The time allowed for one confirmation.
        sends_side_by_side: The maximum number of in-flight events.
        invisible_time: How long a received event is hidden from other consumers. It is extended
            during handling and backoff. A crashed process's events are redelivered after it.
        long_poll: How long a receive request waits for events. The proxy clamps it to between
            5 and 20 seconds. Shutdown waits for in-flight requests.
        max_reconsume_times: The number of retries after the first failure, before an event is
            dead-lettered.
        reconsume_backoff_base: The backoff before the first retry. It doubles after each failure.
        reconsume_backoff_cap: The maximum backoff. To preserve order, the whole queue waits.
        consumer_threads: The number of queues whose events are handled concurrently.
        delay: The delay for subscribers with ``DELAYED`` delivery, at most one day. They need one
            above zero.
        delay_topic: The topic of type DELAY for delayed copies. If it is not set, it is
            ``<group>-delay``.
        shutdown_timeout: How long ``shutdown`` waits for running handlers.
        check_at_start: Whether ``start`` fails if the proxy is unreachable or a consumed topic is
            missing.
        tls: Whether to use TLS. The proxy's certificate is verified.
        access_key: The access key, if the proxy requires authentication. Set it together with
            ``secret_key``.
        secret_key: The secret key.
        name_server: The ``host:port`` of each name server, separated by "," or ";". Needed only to
            create topics, read dead letters, diagnose brokers and log where a new group starts,
            which gRPC cannot do.
    """

    endpoints: str = attrs.field(validator=_endpoints)
    namespace: str = attrs.field(default="", validator=is_namespace)
    consumer_group: str | None = attrs.field(default=None, validator=is_group)
    send_timeout: dt.timedelta = attrs.field(
        default=dt.timedelta(seconds=3), validator=is_send_timeout
    )
    sends_side_by_side: int = attrs.field(default=64, validator=between(1, 1024))
    invisible_time: dt.timedelta = attrs.field(
        default=dt.timedelta(seconds=30), validator=between(_MIN_INVISIBLE, _MAX_INVISIBLE)
    )
    long_poll: dt.timedelta = attrs.field(
        default=dt.timedelta(seconds=5), validator=between(_MIN_POLL, _MAX_POLL)
    )
    max_reconsume_times: int = attrs.field(default=16, validator=between(0, 1000))
    reconsume_backoff_base: dt.timedelta = attrs.field(
        default=dt.timedelta(seconds=1), validator=is_backoff
    )
    reconsume_backoff_cap: dt.timedelta = attrs.field(
        default=dt.timedelta(seconds=30), validator=is_backoff
    )
    consumer_threads: int = attrs.field(default=8, validator=between(1, 256))
    delay: dt.timedelta = attrs.field(default=_ZERO, validator=between(_ZERO, MAX_DELAY))
    delay_topic: str | None = attrs.field(default=None, validator=_topic)
    shutdown_timeout: dt.timedelta = attrs.field(
        default=dt.timedelta(seconds=10), validator=is_shutdown_timeout
    )
    check_at_start: bool = False
    tls: bool = False
    access_key: str | None = attrs.field(default=None, validator=optional_secret)
    secret_key: str | None = attrs.field(default=None, validator=optional_secret, repr=False)
    name_server: str | None = attrs.field(
        default=None, validator=validators.optional(is_name_servers)
    )

    def __attrs_post_init__(self) -> None:
        if (self.access_key is None) is not (self.secret_key is None):
            raise ValueError("access_key and secret_key must be set together")

    @classmethod
    def bind(cls, source: IConfigurationSource) -> Self:
        """Read the keys ``rocketmq-grpc.*``.

        Raises:
            ConfigurationError: A setting is missing or invalid.
        """
        return bind(cls, source, prefix="rocketmq-grpc")

    @property
    def parsed_endpoints(self) -> Endpoints:
        """The addresses in ``endpoints``."""
        return Endpoints.parse(self.endpoints)

    @property
    def credentials(self) -> Credentials | None:
        """The account, if one is set."""
        if self.access_key is None or self.secret_key is None:
            return None
        return Credentials(self.access_key, self.secret_key)

    def delay_topic_of(self, group: str) -> str:
        """Return the topic for a group's delayed copies."""
        return self.delay_topic or group + _DELAY_SUFFIX


def connection_of(config: RocketMqGrpcConfig) -> Connection:
    """Load the client library, and return the settings of a connection to the proxy."""
    return Connection(
        library=load_client_library(),
        endpoints=config.parsed_endpoints,
        namespace=config.namespace,
        credentials=config.credentials,
        tls=config.tls,
        timeout=config.send_timeout,
    )


def remoting_client(config: RocketMqGrpcConfig) -> Client | None:
    """Return a client for the requests that gRPC does not offer, if a name server is set."""
    if config.name_server is None:
        return None
    return Client(
        name_servers=NameServers.parse(config.name_server),
        timeout_seconds=config.send_timeout.total_seconds(),
        credentials=config.credentials,
        tls=ssl.create_default_context() if config.tls else None,
        namespace=config.namespace,
    )
