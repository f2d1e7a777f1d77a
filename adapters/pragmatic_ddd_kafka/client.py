"""Sets up librdkafka clients: properties, logging, OAuth and the startup check.

Ordering and confirmation depend on these properties::

    murmur2_random       the Java client's partitioner, so that all producers put an aggregate in
                         the same partition; librdkafka's default (CRC32) would not
    linger.ms = 0        each call waits for its confirmations, so lingering only adds latency
    message.timeout.ms   no message stays in the client longer than its call
    cooperative-sticky   a rebalance revokes only the partitions that move; the others keep
                         running and keep their attempt counts
"""

import datetime as dt
import logging
import re
import time
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final

import attrs
from confluent_kafka import KafkaError, KafkaException
from confluent_kafka.admin import AdminClient

from pragmatic_ddd._loggers import get_logger
from pragmatic_ddd.domain.callables import check_synchronous
from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd_kafka.config import ALL, KafkaConfig, extra_settings
from pragmatic_ddd_kafka.errors import KafkaStartError

_logger = get_logger(__name__)

_client_logger = get_logger("pragmatic_ddd.kafka.librdkafka")

# These log facilities flood the log during an outage, or duplicate the error callback.
_REDUNDANT_FACILITIES = frozenset({"FAIL", "ERROR", "REQTMOUT", "GETPID", "MAXPOLL", "FATAL"})

Properties = dict[str, Any]

# The adapter limits the body and the broker limits the record, which leaves space for dead-letter
# headers. A consumer must accept any record that its topic allows, or it would be stuck on it.
_NO_LIMIT_BYTES: Final = 1_000_000_000
_MAX_RECONNECT_BACKOFF_MS: Final = 1000
_MAX_PROPAGATION_MS: Final = 1000
_NEW_TOPICS_MS: Final = 30_000
_HEARTBEAT_MS: Final = 3000

_ALL_DOWN = KafkaError._ALL_BROKERS_DOWN  # noqa: SLF001 - a public constant
_FATAL = KafkaError._FATAL  # noqa: SLF001
_ACCESS_DENIED = frozenset(
    {
        KafkaError._AUTHENTICATION,  # noqa: SLF001
        KafkaError.SASL_AUTHENTICATION_FAILED,
        KafkaError.GROUP_AUTHORIZATION_FAILED,
        KafkaError.TOPIC_AUTHORIZATION_FAILED,
    }
)
_LOG_AGAIN_SECONDS = 300.0
_MAX_LOGGED = 100
_VARYING = re.compile(r"\s*\(after .*\)$")

_TIMEOUT_SECONDS = 5.0

type OAuthToken = tuple[str, float] | tuple[str, float, str, dict[str, str]]
type OAuthCallback = Callable[[str | None], OAuthToken]

_LATEST_EXPIRY = 1e11  # a later one is in milliseconds, and the token would never be refreshed


class ClientLog:
    """The ``logger`` property of a client, which calls only ``log``."""

    def log(self, level: int, text: str, *arguments: object) -> None:
        """Forward a log line, at ``DEBUG`` if it is redundant."""
        is_redundant = bool(arguments) and arguments[0] in _REDUNDANT_FACILITIES
        # Producers and consumers share client_settings, and each ignores those of the other.
        is_redundant = is_redundant or "and will be ignored by this" in str(arguments)
        _client_logger.log(logging.DEBUG if is_redundant else level, text, *arguments)


def producer_properties(config: KafkaConfig) -> Properties:
    """Return the properties of the producer."""
    timeout = _milliseconds(config.send_timeout)
    properties = {
        **_common(config),
        "partitioner": "murmur2_random",
        "linger.ms": 0,
        "message.timeout.ms": timeout,
        "request.timeout.ms": timeout,
        "topic.metadata.propagation.max.ms": min(_MAX_PROPAGATION_MS, timeout // 2),
        "message.max.bytes": _NO_LIMIT_BYTES,
        "max.in.flight.requests.per.connection": 5,
    }
    if config.durability == ALL.name:
        return properties | {"acks": "all", "enable.idempotence": True}
    return properties | {"acks": 1, "enable.idempotence": False}


def one_by_one(properties: Properties) -> Properties:
    """Return the properties of a producer whose every request has one message."""
    # The default backoff after each rejection would make the remaining messages time out.
    return properties | {"batch.num.messages": 1, "retry.backoff.ms": 5}


def consumer_properties(config: KafkaConfig, group: str, *, member: int) -> Properties:
    """Return the properties of this process's consumer number ``member``, counted from 1."""
    properties = {
        "partition.assignment.strategy": "cooperative-sticky",
        "receive.message.max.bytes": _NO_LIMIT_BYTES,
        **_common(config),
        "group.id": group,
        "enable.auto.commit": False,
        "enable.auto.offset.store": False,
        "auto.offset.reset": config.auto_offset_reset,
        "session.timeout.ms": _milliseconds(config.session_timeout),
        "heartbeat.interval.ms": min(_HEARTBEAT_MS, _milliseconds(config.session_timeout) // 3),
        "max.poll.interval.ms": _milliseconds(config.max_poll_interval),
        "allow.auto.create.topics": False,
    }
    if config.group_instance_id is not None:
        suffix = "" if config.consumer_threads == 1 else f"-{member}"
        properties["group.instance.id"] = config.group_instance_id + suffix
    return properties


def reader_properties(config: KafkaConfig, group: str) -> Properties:
    """Return the properties of a consumer that is assigned partitions and commits nothing."""
    return {
        "receive.message.max.bytes": _NO_LIMIT_BYTES,
        **_common(config),
        "group.id": group,  # required by the client, which does not join the group
        "enable.auto.commit": False,
        "enable.auto.offset.store": False,
        "enable.partition.eof": True,
        "auto.offset.reset": "earliest",
        "allow.auto.create.topics": False,
        "fetch.min.bytes": 1,
        "fetch.wait.max.ms": 10,  # a pending fetch delays that of the next assignment
    }


def admin_properties(config: KafkaConfig) -> Properties:
    """Return the properties of the admin client."""
    return _common(config)


def _common(config: KafkaConfig) -> Properties:
    return {
        "reconnect.backoff.max.ms": _MAX_RECONNECT_BACKOFF_MS,
        "topic.metadata.refresh.interval.ms": _NEW_TOPICS_MS,
        "log.connection.close": False,
        "socket.keepalive.enable": True,
        "enable.metrics.push": False,
        "statistics.interval.ms": 0,
        **extra_settings(config.client_settings),
        **config.security_properties(),
        "bootstrap.servers": config.bootstrap_servers.replace(" ", ""),
        "client.id": config.client_id,
        "logger": ClientLog(),
    }


def _milliseconds(duration: dt.timedelta) -> int:
    return int(duration.total_seconds() * 1000)


@attrs.define(eq=False)
class ClientErrors:
    """Keeps a client's latest error, and rate-limits the logging of repeated ones.

    Written by the client's thread and read by others.

    Attributes:
        owner: The client's name, for the log.
        is_fatal: Whether the client has reported a fatal error.
    """

    owner: str
    is_fatal: bool = attrs.field(default=False, init=False)
    _text: str | None = attrs.field(default=None, init=False)
    _noted_at: float = attrs.field(default=0.0, init=False)
    _has_recovered: bool = attrs.field(default=True, init=False)
    _logged_at: dict[str, float] = attrs.field(factory=dict, init=False)

    def note(self, error: KafkaError) -> None:
        """Record an error, and log it unless it was logged recently."""
        text = f"{error.name()}: {_VARYING.sub('', error.str())}"
        now = time.monotonic()
        # In the error callback, a fatal error has the code but not the flag.
        self.is_fatal = self.is_fatal or error.fatal() or error.code() == _FATAL
        if error.code() == _ALL_DOWN and not self._has_recovered:
            self._noted_at = now  # keep the earlier, more specific error
            return
        self._text, self._noted_at, self._has_recovered = text, now, False
        if now - self._logged_at.get(text, -_LOG_AGAIN_SECONDS) < _LOG_AGAIN_SECONDS:
            return
        if len(self._logged_at) >= _MAX_LOGGED:
            self._logged_at.clear()
        self._logged_at[text] = now
        if error.code() in _ACCESS_DENIED:
            _logger.error("%s: %s; check the credentials and permissions", self.owner, text)
        else:
            _logger.warning("%s: %s", self.owner, text)

    def recovered(self) -> None:
        """Record that the cluster has responded."""
        self._has_recovered = True

    def since(self, begun: float) -> str | None:
        """Return the latest error if it is unresolved or occurred after that monotonic time."""
        return self._text if self._noted_at >= begun or not self._has_recovered else None


@attrs.define(eq=False)
class LastError:
    """Keeps a short-lived client's connection error for an exception, and logs nothing."""

    _text: str | None = attrs.field(default=None, init=False)

    def note(self, error: KafkaError) -> None:
        """Record an error, unless it is less specific than the previous one."""
        if error.code() != _ALL_DOWN or self._text is None:
            self._text = _VARYING.sub("", error.str())

    def explain(self, error: KafkaException) -> str:
        """Describe a failed call, including its probable cause."""
        return "; ".join(filter(None, [error.args[0].str(), self._text]))


def check_cluster(properties: Properties, topics: Iterable[str]) -> None:
    """Raise ``KafkaStartError`` unless a broker responds and lists all the topics."""
    servers = properties["bootstrap.servers"]
    errors = ClientErrors(f"Kafka at {servers}")
    callback: Properties = {"error_cb": errors.note}
    try:
        client = AdminClient(properties | callback)
        client.poll(0)  # older clients call the OAuth callback only when polled
        try:
            found = client.list_topics(timeout=_TIMEOUT_SECONDS).topics
        finally:
            client.poll(0)  # delivers the cause, such as a rejected login
    except KafkaException as error:
        reasons = "; ".join(filter(None, [error.args[0].str(), errors.since(0)]))
        raise KafkaStartError(f"Kafka at {servers}: {reasons}") from error
    missing = [topic for topic in topics if topic not in found]
    if missing:
        raise KafkaStartError(
            f"Kafka at {servers} has no topic {', '.join(missing)}, or access is denied: "
            f"create it with its final number of partitions, and check the ACLs"
        )


def oauth_properties(config: KafkaConfig, callback: OAuthCallback | None) -> Properties:
    """Return the client properties that install the callback, if there is one.

    Raises:
        ConfigurationError: The callback conflicts with the settings, or no token can be obtained.
        TypeError: The callback is an ``async def``.
    """
    settings = extra_settings(config.client_settings)
    is_needed = config.sasl_mechanism == "OAUTHBEARER" and not _has_token_source(settings)
    if callback is None:
        if is_needed:
            problem = (
                "kafka.sasl-mechanism = OAUTHBEARER needs a token source: pass oauth_callback to "
                "KafkaEventManager, or add sasl.oauthbearer.method=oidc to kafka.client-settings"
            )
            raise ConfigurationError([problem])
        return {}
    check_synchronous("oauth_callback", callback)
    if not is_needed:
        problem = (
            f"oauth_callback needs kafka.sasl-mechanism = OAUTHBEARER (got "
            f"{config.sasl_mechanism}) and no other token source in kafka.client-settings"
        )
        raise ConfigurationError([problem])
    return {"oauth_cb": lambda argument: _fetch_token(callback, argument)}


def _has_token_source(settings: Mapping[str, str]) -> bool:
    is_oidc = settings.get("sasl.oauthbearer.method", "").lower() == "oidc"
    unsecured = settings.get("enable.sasl.oauthbearer.unsecure.jwt", "").lower()
    return is_oidc or unsecured in {"true", "t", "1"}


def _fetch_token(callback: OAuthCallback, argument: str | None) -> OAuthToken:
    try:
        token = callback(argument)
        _check_token(token)
    except Exception:  # the client schedules a retry but discards the exception
        _logger.exception("oauth_callback failed; the Kafka client will call it again")
        raise
    return token


def _check_token(token: object) -> None:
    match token:
        case tuple([str(), int() | float() as expiry, *_]):
            if not time.time() < expiry < _LATEST_EXPIRY:
                raise ValueError(f"expected a future expiry in seconds since 1970, got {expiry}")
        case _:
            raise TypeError(f"expected a tuple (str, float), got {type(token).__name__}")
