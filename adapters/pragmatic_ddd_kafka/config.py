"""Configuration of the Kafka event manager: the keys ``kafka.*``.

How a client proves who it is, and how the connection is kept private: ``kafka.*``, part of it.

plaintext        nobody asks, nothing is encrypted
ssl              encrypted; a certificate of the client's own, where the brokers ask for one
sasl_plaintext   a user, by a SASL mechanism; not encrypted
sasl_ssl         a user, encrypted
"""

import datetime as dt
import logging
import re
from collections.abc import Iterable, Mapping
from typing import Any, Final, Self

import attrs
from attrs import validators

from pragmatic_ddd.application.arguments import (
    Validator,
    check_non_blank,
    check_port,
    check_type,
    of_type,
    redacted_address,
    safe_repr,
)
from pragmatic_ddd.application.configuration import bind
from pragmatic_ddd.ports.configuration import IConfigurationSource
from pragmatic_ddd.ports.events import Durability
from pragmatic_ddd_kafka.topology import checked_topic, dead_letter_topic, delay_topic

_logger = logging.getLogger(__name__)

PROTOCOLS: Final = ("plaintext", "ssl", "sasl_plaintext", "sasl_ssl")

_MECHANISMS_WITH_USERS: Final = ("PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512")
MECHANISMS: Final = (*_MECHANISMS_WITH_USERS, "GSSAPI", "OAUTHBEARER")


def text_unshown(_: object, attribute: "attrs.Attribute[Any]", value: object) -> None:
    """Check that a secret is text, without showing it."""
    if value is not None and not isinstance(value, str):
        raise TypeError(f"{attribute.name}: give a str")  # what was given may be the secret


@attrs.frozen(kw_only=True)
class KafkaSecurity:
    """Who connects, and how; the fields of ``KafkaConfig`` of the same names.

    Attributes:
        security_protocol: One of ``PROTOCOLS``.
        sasl_mechanism: One of ``MECHANISMS``; with a SASL protocol.
        sasl_username: The user.
        sasl_password: The user's password.
        ssl_ca_file: Certificates of the authorities to trust; the system's, where ``None``.
        ssl_certificate_file: The client's own certificate.
        ssl_key_file: Its private key.
        ssl_key_password: What opens the key's file.
    """

    security_protocol: str = attrs.field(default="plaintext", validator=validators.in_(PROTOCOLS))
    sasl_mechanism: str | None = attrs.field(
        default=None, validator=validators.optional(validators.in_(MECHANISMS))
    )
    sasl_username: str | None = attrs.field(default=None, validator=text_unshown)
    sasl_password: str | None = attrs.field(default=None, validator=text_unshown, repr=False)
    ssl_ca_file: str | None = attrs.field(default=None, validator=text_unshown)
    ssl_certificate_file: str | None = attrs.field(default=None, validator=text_unshown)
    ssl_key_file: str | None = attrs.field(default=None, validator=text_unshown)
    ssl_key_password: str | None = attrs.field(default=None, validator=text_unshown, repr=False)

    def __attrs_post_init__(self) -> None:
        has_user = (self.sasl_username is not None, self.sasl_password is not None)
        is_sasl = self.security_protocol.startswith("sasl_")
        if is_sasl is not (self.sasl_mechanism is not None):
            raise ValueError("sasl_mechanism: with a security_protocol of SASL, and only there")
        if all(has_user) is not any(has_user):
            raise ValueError("sasl_username and sasl_password: both, or neither")
        if any(has_user) is not (self.sasl_mechanism in _MECHANISMS_WITH_USERS):
            raise ValueError(
                f"sasl_username and sasl_password: with {', '.join(_MECHANISMS_WITH_USERS)}, "
                f"and only there"
            )
        self._check_certificates()

    def _check_certificates(self) -> None:
        is_encrypted = self.security_protocol.endswith("ssl")
        own = (self.ssl_certificate_file, self.ssl_key_file)
        if any((self.ssl_ca_file, *own, self.ssl_key_password)) and not is_encrypted:
            raise ValueError("ssl_…: with the security_protocol ssl or sasl_ssl, and only there")
        if any(own) is not all(own):
            raise ValueError("ssl_certificate_file and ssl_key_file: both, or neither")

    def security_properties(self) -> dict[str, str]:
        """Return what the client is told of it."""
        settings = {
            "security.protocol": self.security_protocol,
            "sasl.mechanism": self.sasl_mechanism,
            "sasl.username": self.sasl_username,
            "sasl.password": self.sasl_password,
            "ssl.ca.location": self.ssl_ca_file,
            "ssl.certificate.location": self.ssl_certificate_file,
            "ssl.key.location": self.ssl_key_file,
            "ssl.key.password": self.ssl_key_password,
        }
        return {name: value for name, value in settings.items() if value is not None}


# A comma before whitespace or before a property name; all names but these few contain a dot.
_SEPARATOR: Final = re.compile(
    r",(?=\s|$|(?:\w+\.[\w.]+|\w+_cb|acks|debug|log_level|logger|partitioner|retries)\s*=)"
)

# The adapter installs its own callbacks, commits offsets itself and reads no statistics.
_UNUSED: Final = frozenset(
    {"auto.commit.enable", "auto.commit.interval.ms", "error_cb", "statistics.interval.ms"}
)

# Set by the adapter, from other settings of its own or because order and confirmation need them.
_OWN: Final = frozenset(
    {
        "acks",
        "allow.auto.create.topics",
        "auto.offset.reset",
        "batch.num.messages",
        "bootstrap.servers",
        "client.id",
        "delivery.report.only.error",
        "delivery.timeout.ms",
        "enable.auto.commit",
        "enable.auto.offset.store",
        "enable.gapless.guarantee",
        "enable.idempotence",
        "enable.partition.eof",
        "group.id",
        "group.instance.id",
        "group.protocol",
        "heartbeat.interval.ms",
        "linger.ms",
        "logger",
        "max.in.flight",
        "max.in.flight.requests.per.connection",
        "max.poll.interval.ms",
        "message.max.bytes",
        "message.send.max.retries",
        "message.timeout.ms",
        "metadata.broker.list",
        "partitioner",
        "queue.buffering.max.ms",
        "request.required.acks",
        "request.timeout.ms",
        "retries",
        "sasl.mechanism",
        "sasl.mechanisms",
        "sasl.password",
        "sasl.username",
        "security.protocol",
        "session.timeout.ms",
        "ssl.ca.location",
        "ssl.certificate.location",
        "ssl.key.location",
        "ssl.key.password",
        "topic.metadata.propagation.max.ms",
        "transactional.id",
    }
)


def extra_settings(lines: Iterable[str]) -> dict[str, str]:
    """Return properties by name; of a line that is wrong only the name is shown.

    Args:
        lines: Each ``name=value``.

    Raises:
        ValueError: A line is no such pair, or names a property that is the adapter's own.
        TypeError: One is no text.
    """
    settings: dict[str, str] = {}
    for position, line in enumerate(lines):
        if not isinstance(line, str):
            raise TypeError(f"client_settings[{position}]: give a str such as name=value")
        name, separator, value = line.partition("=")
        name = name.strip()
        if not separator or not name:
            raise ValueError(f"client_settings[{position}]: name=value")
        if name in _OWN or name in settings:
            raise ValueError(
                f"client_settings[{position}]: {name} is set elsewhere, or belongs to this adapter"
            )
        settings[name] = value.strip()
    return settings


def warn_of_unused(lines: Iterable[str]) -> None:
    """Log a warning for each property that has no effect with this adapter."""
    for name in sorted(_UNUSED.intersection(extra_settings(lines))):
        _logger.warning("kafka.client-settings: %s has no effect here; remove it", name)


@attrs.frozen(eq=False)
class ClientSettingsSource:
    """Wraps a source so that ``kafka.client-settings`` is not split at commas inside a value."""

    source: IConfigurationSource

    def get(self, key: str) -> object:
        value = self.source.get(key)
        if key == "kafka.client-settings" and isinstance(value, str) and value.strip():
            return [line.strip() for line in _SEPARATOR.split(value)]
        return value

    def __getattr__(self, name: str) -> object:
        return getattr(self.source, name)  # the optional methods, such as keys and origin


ALL: Final = Durability(
    name="all",
    sent_means=(
        "Every in-sync replica of the partition has the event (acks=all), and resends within the "
        "client are dropped by the broker (idempotent producer); how many replicas that are at "
        "the least, the topic's min.insync.replicas decides, and none waits for its disk."
    ),
    survives_process_crash=True,
    survives_power_loss=False,
    survives_node_loss=False,
)

LEADER: Final = Durability(
    name="leader",
    sent_means=(
        "The leader of the partition has the event (acks=1): if the leader goes before a replica "
        "has fetched it, the event is lost though its row says SENT."
    ),
    survives_process_crash=False,
    survives_power_loss=False,
    survives_node_loss=False,
)

DURABILITIES: Final[Mapping[str, Durability]] = {each.name: each for each in (ALL, LEADER)}


_NOTHING = dt.timedelta()
_SECOND = dt.timedelta(seconds=1)
_MILLISECOND = dt.timedelta(milliseconds=1)
_SHORTEST_SEND = dt.timedelta(milliseconds=100)
_LONGEST = dt.timedelta(minutes=10)
_LONGEST_HANDLING = dt.timedelta(days=1)
_LONGEST_SESSION = dt.timedelta(minutes=5)
_LONGEST_DELAY = dt.timedelta(days=7)
_LARGEST_BODY_BYTES = 100_000_000
_LONGEST_NAME = 249
_SERVERS = re.compile(r"(?:[^\s,:/\[\]]+|\[[0-9a-fA-F:.]+\])(?::\d{1,5})?")


def _servers(_: object, attribute: "attrs.Attribute[str]", value: str) -> None:
    check_type(attribute.name, value, str)
    for server in value.split(","):
        if not _SERVERS.fullmatch(server.strip()):
            refused = value if "@" in value else server  # a password may have commas
            raise ValueError(
                f"{attribute.name} = {redacted_address(refused)}: host:port without a scheme, or "
                f"several with commas"
            )


def _words(_: object, attribute: "attrs.Attribute[Any]", value: str | None) -> None:
    if value is None:
        return
    check_type(attribute.name, value, str)
    if not value or not value.isprintable() or len(value) > _LONGEST_NAME:
        raise ValueError(
            f"{attribute.name} = {safe_repr(value)}: 1 to {_LONGEST_NAME} printable characters"
        )


def _group(_: object, attribute: "attrs.Attribute[Any]", value: str | None) -> None:
    if value is None:
        return
    check_non_blank(attribute.name, value)
    try:
        checked_topic(dead_letter_topic(value))
    except ValueError as error:
        raise ValueError(
            f"{attribute.name} = {safe_repr(value)} is part of a topic's name: {error}"
        ) from error


def _profile(_: object, attribute: "attrs.Attribute[str]", value: str) -> None:
    check_type(attribute.name, value, str)
    if value not in DURABILITIES:
        raise ValueError(f"{attribute.name} = {safe_repr(value)}: one of {', '.join(DURABILITIES)}")


def _extra(_: object, attribute: "attrs.Attribute[Any]", value: tuple[str, ...]) -> None:
    check_type(attribute.name, value, tuple)
    extra_settings(value)


def _between(least: dt.timedelta, most: dt.timedelta = _LONGEST) -> list[Validator]:
    return [of_type(dt.timedelta), validators.ge(least), validators.le(most)]


def _count(least: int, most: int) -> list[Validator]:
    return [of_type(int), validators.ge(least), validators.le(most)]


@attrs.frozen(kw_only=True)
class KafkaConfig(KafkaSecurity):
    """How to reach Kafka. Keys are ``kafka.bootstrap-servers`` and so on.

    Attributes:
        bootstrap_servers: ``host:port`` of some brokers, separated by commas; they name the rest.
        client_id: Name of this application in the brokers' logs, metrics and quotas.
        durability: What SENT means: ``all`` (``acks=all``, idempotent), or the weaker
            ``leader`` (``acks=1``).
        send_timeout: Longest wait for one confirmation.
        largest_body_bytes: Largest payload. A broker takes messages of 1,048,588 bytes, if nobody
            has set another ``max.message.bytes``; this leaves room for headers.
        sends_side_by_side: How many events are worth sending at once, where they are sent one
            by one.
        consumer_group: The processes that share events among them; one for each service. Needed
            where there are subscribers.
        group_instance_id: Name of this process within its group, for static membership: one that
            is restarted within the session timeout gets its partitions back, and nobody else's
            move. Unique in the group.
        auto_offset_reset: Where a group begins that has no place yet, or whose place is gone:
            ``earliest`` or ``latest``.
        consumer_threads: How many events are handled at once, each of another partition; every
            thread is a member of the group.
        max_attempts: How often an event is tried before it becomes a dead letter.
        retry_backoff_base: Wait before its second try; doubles with each further one.
        retry_backoff_cap: Longest wait between two of them. Until an event is settled it blocks its
            partition: that is what keeps the order.
        delay: For subscribers with ``DELAYED`` delivery; 0 for none: they are called like others.
        session_timeout: How long the group waits for a member that has died.
        max_poll_interval: How long one event may be in hand, before the group takes the
            partitions away; the event then comes again elsewhere.
        shutdown_timeout: How long to wait for handlers at work.
        check_at_start: Whether the start fails unless a broker answers and knows the topics.
        client_settings: Further properties of librdkafka, each as ``name=value``; none on which
            a promise rests.
    """

    bootstrap_servers: str = attrs.field(validator=_servers)
    client_id: str = attrs.field(default="pragmatic-ddd", validator=_words)
    durability: str = attrs.field(default=ALL.name, validator=_profile)
    send_timeout: dt.timedelta = attrs.field(
        default=3 * _SECOND, validator=_between(_SHORTEST_SEND)
    )
    largest_body_bytes: int = attrs.field(
        default=1_000_000, validator=_count(1, _LARGEST_BODY_BYTES)
    )
    sends_side_by_side: int = attrs.field(default=8, validator=_count(1, 64))
    consumer_group: str | None = attrs.field(default=None, validator=_group)
    group_instance_id: str | None = attrs.field(default=None, validator=_words)
    auto_offset_reset: str = attrs.field(
        default="earliest", validator=validators.in_(("earliest", "latest"))
    )
    consumer_threads: int = attrs.field(default=1, validator=_count(1, 256))
    max_attempts: int = attrs.field(default=16, validator=_count(1, 1000))
    retry_backoff_base: dt.timedelta = attrs.field(
        default=_SECOND, validator=_between(_MILLISECOND)
    )
    retry_backoff_cap: dt.timedelta = attrs.field(
        default=30 * _SECOND, validator=_between(_MILLISECOND)
    )
    delay: dt.timedelta = attrs.field(
        default=_NOTHING, validator=_between(_NOTHING, _LONGEST_DELAY)
    )
    session_timeout: dt.timedelta = attrs.field(
        default=45 * _SECOND, validator=_between(_SECOND, _LONGEST_SESSION)
    )
    max_poll_interval: dt.timedelta = attrs.field(
        default=300 * _SECOND, validator=_between(_SECOND, _LONGEST_HANDLING)
    )
    shutdown_timeout: dt.timedelta = attrs.field(default=10 * _SECOND, validator=_between(_NOTHING))
    check_at_start: bool = attrs.field(default=False, validator=of_type(bool))
    client_settings: tuple[str, ...] = attrs.field(default=(), validator=_extra, repr=False)

    def __attrs_post_init__(self) -> None:
        super().__attrs_post_init__()
        if self.max_poll_interval < self.session_timeout:
            raise ValueError(
                f"max_poll_interval = {self.max_poll_interval}: not below session_timeout, "
                f"which is {self.session_timeout}"
            )

    @classmethod
    def bind(cls, source: IConfigurationSource) -> Self:
        """Read the keys ``kafka.*``.

        Raises:
            ConfigurationError: A setting is wrong; names key, value and rule.
        """
        check_port("source", source, IConfigurationSource)
        return bind(cls, ClientSettingsSource(source), prefix="kafka")

    @property
    def durability_profile(self) -> Durability:
        """The profile that ``durability`` names."""
        return DURABILITIES[self.durability]

    @property
    def topics_of_the_group(self) -> list[str]:
        """The topics that the group has for itself: dead letters, and delayed copies, if any."""
        if self.consumer_group is None:
            return []
        delayed = [delay_topic(self.consumer_group)] if self.delay > _NOTHING else []
        return [dead_letter_topic(self.consumer_group), *delayed]
