"""Configuration of the Redis event manager: the keys ``redis.*``."""

import datetime as dt
import re
from typing import Any, Final, Literal, Self

import attrs
from attrs import validators

from pragmatic_ddd.application.configuration import bind
from pragmatic_ddd.application.configuration.binding import MAY_BE_EMPTY
from pragmatic_ddd.application.inputs.arguments import (
    RedactedValueError,
    between,
    check_type,
    of_type,
    optional_secret,
    safe_repr,
)
from pragmatic_ddd.application.outbox.config import OutboxRelayConfig
from pragmatic_ddd.ports.configuration import IConfigurationSource
from pragmatic_ddd_redis.client import RedisConnections
from pragmatic_ddd_redis.durability import APPEND_ONLY, PROFILES, Confirmation
from pragmatic_ddd_redis.server_address import TLS, ServerAddress

OLDEST: Final = "oldest"
NEWEST: Final = "newest"

_ZERO = dt.timedelta()
_MILLISECOND = dt.timedelta(milliseconds=1)
_MAX_DURATION = dt.timedelta(minutes=10)
_MIN_LEASE = dt.timedelta(seconds=1)
_MIN_TIMEOUT = dt.timedelta(milliseconds=10)
_DEFAULT_TRIM_AGE = dt.timedelta(days=7)
_MAX_TRIM_AGE = dt.timedelta(days=3650)
_GROUP = re.compile(r"[a-zA-Z0-9._-]{1,200}")
# The deadline does not interrupt a write or a read that is in progress, or a TLS handshake.
_TIMEOUTS_PER_CALL = 3
_TIMEOUTS_PER_TLS_CALL = 5


def _url(_: object, attribute: "attrs.Attribute[str]", value: object) -> None:
    if not isinstance(value, str):
        raise RedactedValueError(f"'{attribute.name}': expected a str, got {type(value).__name__}")
    try:
        ServerAddress.parse(value)
    except RedactedValueError as error:
        raise RedactedValueError(f"'{attribute.name}': {error}") from error


def _group(_: object, attribute: "attrs.Attribute[Any]", value: str | None) -> None:
    if value is None:
        return
    check_type(attribute.name, value, str)
    if not _GROUP.fullmatch(value):
        raise ValueError(
            f"{attribute.name} = {safe_repr(value)}: must be 1 to 200 letters, digits, "
            f"'.', '_' or '-'"
        )


def _off_if_none(age: dt.timedelta | Literal[False] | None) -> dt.timedelta | Literal[False]:
    return False if age is None else age


def _age_or_off(config: object, attribute: "attrs.Attribute[Any]", value: object) -> None:
    if value is not False:
        between(dt.timedelta(seconds=1), _MAX_TRIM_AGE)(config, attribute, value)


@attrs.frozen(kw_only=True)
class RedisConfig:
    """The settings of ``RedisStreamsEventManager``. Their keys are ``redis.url`` and so on.

    The retry and delay settings are for hand-wired subscribers. In an application, a subscriber's
    own ``retry=`` and ``delay=`` replace them.

    The event manager's ``longest_call``, the maximum duration of one send, is three times
    ``send_timeout``, or five times with TLS.

    Attributes:
        url: ``redis://host:port/database``, ``rediss://…`` for TLS, or ``unix:///path``. It may
            include credentials, and is omitted from ``repr`` and errors.
        username: The user name. If the URL has one too, they must match.
        password: The password. If the URL has one too, they must match. Omitted from ``repr`` and
            errors.
        tls_ca_file: The trusted certificates. If it is not set, the system's are used.
        tls_certificate_file: The client certificate, if the server requires one.
        tls_key_file: Its private key.
        consumer_group: The name shared by a service's processes. Required if there are subscribers.
            Dead letters go to the stream ``<group>-dead-letter``. If it is not set,
            ``Application.service`` uses its own name.
        new_group_starts_at: ``oldest`` gives a new hand-wired group all existing entries.
            ``newest`` gives it only those added after its creation. An application's subscribers
            have ``start`` instead.
        partitions: The number of streams per topic, which limits consumer concurrency. All
            publishers and consumers of a topic must use the same value.
        send_timeout: The time allowed for the replies to one pipeline.
        durability: What a receipt guarantees: ``memory``, ``append-only`` or ``synced``.
        replicas: The number of replicas that must also acknowledge each event.
        max_length: The approximate number of entries that a stream keeps. Older ones are deleted,
            **even if a group has not read them**. By default, all are kept.
        trim_after: The age at which an entry is deleted, if every group has acknowledged it. It
            applies to the streams that the service publishes to and that have a group, and never
            to dead letters. It does not restrain ``max_length``. If it is not set, it is the longer
            of 7 days and ``outbox.retention``. The value ``off`` (``False`` in Python) keeps all
            entries.
        largest_body_bytes: Larger events are rejected permanently. A received event is
            dead-lettered if it exceeds both this size and 8 MiB.
        max_attempts: The number of attempts after which an event is dead-lettered.
        retry_backoff_base: The backoff before the second attempt. It doubles after each failure.
        retry_backoff_cap: The maximum backoff. To preserve order, the whole stream waits.
        delay: The delay for subscribers with ``DELAYED`` delivery. They need one above zero.
        lease: The time after which other consumers take over a crashed consumer's streams.
        read_count: The maximum number of entries per read.
        sends_side_by_side: The number of concurrent publish calls outside pipelined batches.
        shutdown_timeout: How long ``shutdown`` waits for running handlers.
        check_at_start: Whether ``start`` fails if the server is unreachable.
    """

    url: str = attrs.field(validator=_url, repr=False)
    username: str | None = attrs.field(
        default=None, validator=validators.optional(validators.instance_of(str))
    )
    password: str | None = attrs.field(default=None, validator=optional_secret, repr=False)
    tls_ca_file: str | None = None
    tls_certificate_file: str | None = None
    tls_key_file: str | None = None
    consumer_group: str | None = attrs.field(default=None, validator=_group)
    new_group_starts_at: str = attrs.field(
        default=OLDEST, validator=validators.in_((OLDEST, NEWEST))
    )
    partitions: int = attrs.field(default=1, validator=between(1, 256))
    send_timeout: dt.timedelta = attrs.field(
        default=dt.timedelta(seconds=3),
        validator=between(_MIN_TIMEOUT, _MAX_DURATION),
    )
    durability: str = attrs.field(default=APPEND_ONLY, validator=validators.in_(PROFILES))
    replicas: int = attrs.field(default=0, validator=between(0, 100))
    max_length: int | None = attrs.field(
        default=None, validator=validators.optional([of_type(int), validators.ge(1)])
    )
    trim_after: dt.timedelta | Literal[False] = attrs.field(
        default=_DEFAULT_TRIM_AGE,
        converter=_off_if_none,
        validator=_age_or_off,
        metadata={MAY_BE_EMPTY: True},
    )
    largest_body_bytes: int = attrs.field(
        default=4 * 1024 * 1024, validator=between(1, 512 * 1024 * 1024)
    )
    max_attempts: int = attrs.field(default=16, validator=between(1, 1000))
    retry_backoff_base: dt.timedelta = attrs.field(
        default=dt.timedelta(seconds=1),
        validator=between(_MILLISECOND, _MAX_DURATION),
    )
    retry_backoff_cap: dt.timedelta = attrs.field(
        default=dt.timedelta(seconds=30),
        validator=between(_MILLISECOND, _MAX_DURATION),
    )
    delay: dt.timedelta = attrs.field(
        default=_ZERO, validator=between(_ZERO, dt.timedelta(days=30))
    )
    lease: dt.timedelta = attrs.field(
        default=dt.timedelta(seconds=10),
        validator=between(_MIN_LEASE, _MAX_DURATION),
    )
    read_count: int = attrs.field(default=100, validator=between(1, 10_000))
    sends_side_by_side: int = attrs.field(default=8, validator=between(1, 64))
    shutdown_timeout: dt.timedelta = attrs.field(
        default=dt.timedelta(seconds=10), validator=between(_ZERO, _MAX_DURATION)
    )
    check_at_start: bool = attrs.field(default=False, validator=of_type(bool))

    def __attrs_post_init__(self) -> None:
        url = self._server.url
        for name in ("password", "username"):
            if len({getattr(self, name), getattr(url, name)} - {None, ""}) > 1:
                raise RedactedValueError(
                    f"{name}: the URL and the setting differ; set it in one place, not both"
                )
        tls = (self.tls_ca_file, self.tls_certificate_file, self.tls_key_file)
        if self.scheme != TLS and any(tls):
            raise RedactedValueError(
                "tls_ca_file, tls_certificate_file and tls_key_file need a rediss:// URL"
            )
        if (self.tls_certificate_file is None) is not (self.tls_key_file is None):
            raise RedactedValueError("tls_certificate_file and tls_key_file must be set together")

    @classmethod
    def bind(cls, source: IConfigurationSource) -> Self:
        """Read the keys ``redis.*``.

        Raises:
            ConfigurationError: A setting is missing or invalid.
        """
        config = bind(cls, source, prefix="redis")
        is_set = config.trim_after is not _DEFAULT_TRIM_AGE  # by identity: the setting may be 7d
        if is_set or source.get("outbox.retention") is None:
            return config
        # A short retention only keeps the outbox small. A restored consumer still needs its events.
        age = max(_DEFAULT_TRIM_AGE, OutboxRelayConfig.bind(source).retention)
        return attrs.evolve(config, trim_after=min(age, _MAX_TRIM_AGE))

    @property
    def scheme(self) -> str:
        """Scheme of the URL: ``redis``, ``rediss`` or ``unix``."""
        return self._server.scheme

    @property
    def address(self) -> str:
        """The server's address without credentials, for logs and errors."""
        return str(self._server)

    @property
    def longest_call(self) -> dt.timedelta:
        """The maximum duration of one call to the server."""
        timeouts = _TIMEOUTS_PER_TLS_CALL if self.scheme == TLS else _TIMEOUTS_PER_CALL
        return self.send_timeout * timeouts

    @property
    def confirmation(self) -> Confirmation:
        """How writes are confirmed under the configured durability."""
        return Confirmation(
            profile=self.durability, replicas=self.replicas, within=self.send_timeout
        )

    def connections(self) -> RedisConnections:
        """Return a new connection pool, which connects on first use."""
        return RedisConnections(
            kind=self.scheme, options=self.connection_options(), timeout=self.send_timeout
        )

    def connection_options(self) -> dict[str, object]:
        """Return the connection arguments for redis-py, including the password."""
        server = self._server
        options: dict[str, object] = {
            "username": self.username or server.url.username or None,
            "password": self.password or server.url.password or None,
            **server.connection_options(),
        }
        if server.scheme == TLS:
            options |= {
                "ssl_cert_reqs": "required",
                "ssl_check_hostname": True,  # not the default before redis-py 6
                "ssl_ca_certs": self.tls_ca_file,
                "ssl_certfile": self.tls_certificate_file,
                "ssl_keyfile": self.tls_key_file,
            }
        return options

    @property
    def _server(self) -> ServerAddress:
        return ServerAddress.parse(self.url)
