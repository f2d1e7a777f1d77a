"""The ``kafka.*`` settings, and the durability profiles."""

import datetime as dt
import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final, Self

import attrs
from attrs import validators
from confluent_kafka import KafkaException, Producer

from pragmatic_ddd._misuse import MisuseLog
from pragmatic_ddd.application.configuration import bind
from pragmatic_ddd.application.inputs.arguments import (
    RedactedValueError,
    between,
    check_non_blank,
    check_port,
    check_type,
    may_hold_credentials,
    of_type,
    one_of,
    optional_secret,
    redacted_address,
    safe_repr,
)
from pragmatic_ddd.ports.configuration import IConfigurationSource
from pragmatic_ddd.ports.events import Durability
from pragmatic_ddd_kafka.topology import checked_topic, dead_letter_topic, delay_topic

_misuse = MisuseLog(__name__)

PROTOCOLS: Final = ("plaintext", "ssl", "sasl_plaintext", "sasl_ssl")

_MECHANISMS_WITH_USERS: Final = ("PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512")
MECHANISMS: Final = (*_MECHANISMS_WITH_USERS, "GSSAPI", "OAUTHBEARER")

_OFFSET_RESETS: Final = ("earliest", "latest")
_CHOICES: Final = {
    "kafka.security-protocol": PROTOCOLS,
    "kafka.sasl-mechanism": MECHANISMS,
    "kafka.auto-offset-reset": _OFFSET_RESETS,
}

# A comma before whitespace or before a property name; all names but these few contain a dot.
_SEPARATOR: Final = re.compile(
    r",(?=\s|$|(?:\w+\.[\w.]+|\w+_cb|acks|debug|log_level|logger|partitioner|retries)\s*=)"
)

_SECRET_NAME: Final = re.compile(r"password|passphrase|secret|\.config$")
_UNKNOWN_NAME: Final = "pragmatic.ddd.end.of.settings"

# The adapter installs its own callbacks, commits offsets itself and reads no statistics.
_UNUSED: Final = frozenset(
    {"auto.commit.enable", "auto.commit.interval.ms", "error_cb", "statistics.interval.ms"}
)

# Set by the adapter, from its other settings or because order and confirmation need them.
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

ALL: Final = Durability(
    name="all",
    sent_means=(
        "Every in-sync replica of the partition has the event (acks=all), and resends within the "
        "client are dropped by the broker (idempotent producer). The topic's min.insync.replicas "
        "sets the minimum number of replicas; none waits for an fsync."
    ),
    survives_process_crash=True,
    survives_power_loss=False,
    survives_node_loss=False,
)

LEADER: Final = Durability(
    name="leader",
    sent_means=(
        "The leader of the partition has the event (acks=1): if the leader fails before a replica "
        "has fetched it, the event is lost though its row says SENT."
    ),
    survives_process_crash=False,
    survives_power_loss=False,
    survives_node_loss=False,
)

DURABILITIES: Final[Mapping[str, Durability]] = {level.name: level for level in (ALL, LEADER)}

_ZERO = dt.timedelta()
_SECOND = dt.timedelta(seconds=1)
_MILLISECOND = dt.timedelta(milliseconds=1)
_MIN_SEND = dt.timedelta(milliseconds=100)
_MAX_DURATION = dt.timedelta(minutes=10)
_MAX_HANDLING = dt.timedelta(days=1)
_MAX_SESSION = dt.timedelta(minutes=5)
_MAX_DELAY = dt.timedelta(days=7)
_MAX_BODY_BYTES = 100_000_000
_MAX_NAME_LENGTH = 249
_SERVERS = re.compile(r"(?:[^\s,:/\[\]]+|\[[0-9a-fA-F:.]+\])(?::\d{1,5})?")


@attrs.frozen(kw_only=True)
class KafkaSecurity:
    """The authentication and encryption settings of ``KafkaConfig``."""

    security_protocol: str = attrs.field(default="plaintext", validator=validators.in_(PROTOCOLS))
    sasl_mechanism: str | None = attrs.field(
        default=None, validator=validators.optional(validators.in_(MECHANISMS))
    )
    sasl_username: str | None = attrs.field(default=None, validator=optional_secret)
    sasl_password: str | None = attrs.field(default=None, validator=optional_secret, repr=False)
    ssl_ca_file: str | None = attrs.field(default=None, validator=optional_secret)
    ssl_certificate_file: str | None = attrs.field(default=None, validator=optional_secret)
    ssl_key_file: str | None = attrs.field(default=None, validator=optional_secret)
    ssl_key_password: str | None = attrs.field(default=None, validator=optional_secret, repr=False)

    def __attrs_post_init__(self) -> None:
        has_user = (self.sasl_username is not None, self.sasl_password is not None)
        is_sasl = self.security_protocol.startswith("sasl_")
        if is_sasl is not (self.sasl_mechanism is not None):
            raise RedactedValueError(
                "sasl_mechanism must be set if and only if security_protocol is sasl_*"
            )
        if all(has_user) is not any(has_user):
            raise RedactedValueError("sasl_username and sasl_password must be set together")
        if any(has_user) is not (self.sasl_mechanism in _MECHANISMS_WITH_USERS):
            raise RedactedValueError(
                f"sasl_username and sasl_password must be set if and only if sasl_mechanism is one "
                f"of {', '.join(_MECHANISMS_WITH_USERS)}; got {self.sasl_mechanism}"
            )
        self._check_certificates()

    def _check_certificates(self) -> None:
        is_encrypted = self.security_protocol.endswith("ssl")
        own = (self.ssl_certificate_file, self.ssl_key_file)
        if any((self.ssl_ca_file, *own, self.ssl_key_password)) and not is_encrypted:
            raise RedactedValueError("the ssl_* settings need security_protocol ssl or sasl_ssl")
        if any(own) is not all(own):
            raise RedactedValueError("ssl_certificate_file and ssl_key_file must be set together")

    def security_properties(self) -> dict[str, str]:
        """Return the security settings as librdkafka properties."""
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


def extra_settings(lines: Iterable[str]) -> dict[str, str]:
    """Parse ``name=value`` strings. Errors never include a value, which may be a secret.

    Raises:
        ValueError: An item is malformed, repeated, or names a property that the adapter sets.
        TypeError: An item is not a string.
    """
    settings: dict[str, str] = {}
    for position, line in enumerate(lines):
        if not isinstance(line, str):
            raise TypeError(f"client_settings[{position}]: expected a str such as name=value")
        name, separator, value = line.partition("=")
        name = name.strip()
        if not separator or not name:
            raise RedactedValueError(f"client_settings[{position}]: expected name=value")
        if name in _OWN or name in settings:
            raise RedactedValueError(
                f"client_settings[{position}]: {name} is repeated, or is managed by this adapter"
            )
        settings[name] = value.strip()
    return settings


def warn_of_unused(lines: Iterable[str]) -> None:
    """Log a warning for each property that has no effect with this adapter."""
    for name in sorted(_UNUSED.intersection(extra_settings(lines))):
        _misuse.always("ignored-setting").warn(
            "kafka.client-settings: %s has no effect here; remove it", name
        )


@attrs.frozen(eq=False)
class ClientSettingsSource:
    """Wraps a source so that values are read as other Kafka clients read them.

    Names such as ``SASL_SSL`` are case-insensitive, and ``kafka.client-settings`` is not split at
    commas inside a value.
    """

    source: IConfigurationSource

    def get(self, key: str) -> object:
        value = self.source.get(key)
        if key == "kafka.client-settings" and isinstance(value, str) and value.strip():
            return [line.strip() for line in _SEPARATOR.split(value)]
        if key in _CHOICES and isinstance(value, str):
            spellings = {choice.lower(): choice for choice in _CHOICES[key]}
            return spellings.get(value.strip().lower(), value)
        return value

    def __getattr__(self, name: str) -> object:
        return getattr(self.source, name)  # the optional methods, such as keys and origin


def _servers(_: object, attribute: "attrs.Attribute[str]", value: str) -> None:
    check_type(attribute.name, value, str)
    if may_hold_credentials(value):  # as a whole, because a password may contain commas
        raise RedactedValueError(
            f"{attribute.name} = {redacted_address(value)}: expected host:port without "
            f"credentials; set kafka.sasl-username and kafka.sasl-password"
        )
    for server in value.split(","):
        if not _SERVERS.fullmatch(server.strip()):
            hint = "; for TLS or SASL, set kafka.security-protocol" if "://" in server else ""
            raise ValueError(
                f"{attribute.name} = {safe_repr(server)}: expected host:port without a scheme; "
                f"separate several with commas{hint}"
            )


def _name(_: object, attribute: "attrs.Attribute[Any]", value: str | None) -> None:
    if value is None:
        return
    check_type(attribute.name, value, str)
    if not value or not value.isprintable() or len(value) > _MAX_NAME_LENGTH:
        raise ValueError(
            f"{attribute.name} = {safe_repr(value)}: must be 1 to {_MAX_NAME_LENGTH} printable "
            f"characters"
        )


def _group(_: object, attribute: "attrs.Attribute[Any]", value: str | None) -> None:
    if value is None:
        return
    check_non_blank(attribute.name, value)
    try:
        checked_topic(dead_letter_topic(value))
    except ValueError as error:
        raise ValueError(
            f"{attribute.name} = {safe_repr(value)} must be valid in a topic name: {error}"
        ) from error


def _extra(_: object, attribute: "attrs.Attribute[Any]", value: tuple[str, ...]) -> None:
    check_type(attribute.name, value, tuple)
    follows_secret = False
    for position, line in enumerate(value):
        if follows_secret and not _are_valid(value[: position + 1]):
            raise RedactedValueError(
                f"client_settings[{position}] or an earlier item is invalid (hidden, because it "
                "may be part of a password); if a value has a comma, give the settings as a list"
            )
        if _SECRET_NAME.search(str(line).partition("=")[0].strip()):
            follows_secret = True
    extra_settings(value)


def _are_valid(lines: Sequence[str]) -> bool:
    """Check the settings early, because librdkafka's errors quote the invalid one.

    The client sets properties in order, so it stops at the unknown one and is never created.
    """
    try:
        settings = {
            name: value for name, value in extra_settings(lines).items() if name not in _UNUSED
        }
        Producer({**settings, _UNKNOWN_NAME: ""})
    except (KafkaException, TypeError, ValueError) as error:
        return _UNKNOWN_NAME in str(error)
    return True


@attrs.frozen(kw_only=True)
class KafkaConfig(KafkaSecurity):
    """The settings of ``KafkaEventManager``. Their keys are ``kafka.bootstrap-servers`` and so on.

    The settings for consumer threads, retries and delays are for hand-wired subscribers. In an
    application, a subscriber's own ``concurrency=``, ``retry=`` and ``delay=`` replace them.

    The event manager's ``longest_call``, the maximum duration of one send, is ``send_timeout`` plus
    2 s.

    Attributes:
        bootstrap_servers: The ``host:port`` of one or more brokers, separated by commas.
        client_id: The application's name in the brokers' logs, metrics and quotas.
        durability: ``all`` (``acks=all``, idempotent), or the weaker ``leader`` (``acks=1``).
        send_timeout: The time allowed for one confirmation.
        largest_body_bytes: Larger payloads are rejected permanently. A received event is
            dead-lettered if it exceeds both this size and 8 MiB. The default leaves space for
            headers within Kafka's default ``max.message.bytes`` of 1,048,588.
        sends_side_by_side: The number of concurrent publish calls outside pipelined batches.
        consumer_group: The name shared by a service's processes. Required if there are subscribers.
            If it is not set, ``Application.service`` uses its own name.
        group_instance_id: A unique name for static membership. A process that restarts within
            the session timeout keeps its partitions, without a rebalance.
        auto_offset_reset: Where a hand-wired group starts without a valid offset: ``earliest`` or
            ``latest``. An application's subscribers have ``start`` instead.
        consumer_threads: The number of consumers in this process, each with its own partitions.
        max_attempts: The number of attempts after which an event is dead-lettered.
        retry_backoff_base: The backoff before the second attempt. It doubles after each failure.
        retry_backoff_cap: The maximum backoff. To preserve order, the whole partition waits.
        delay: The delay for subscribers with ``DELAYED`` delivery. They need one above zero.
        session_timeout: The time after which the group removes a crashed consumer.
        max_poll_interval: The rebalance timeout. A partition that must move waits up to 90% of it
            for its running handler, after which its next consumer may repeat the event. It must be
            at least ``session_timeout``.
        shutdown_timeout: How long ``shutdown`` waits for running handlers.
        check_at_start: Whether ``start`` fails if no broker responds or a topic is missing.
        client_settings: Additional librdkafka properties, each as ``name=value``. Those that the
            delivery guarantees depend on, such as ``acks``, are rejected. A string is split only at
            commas that a space or a property name follows, so
            ``debug=broker,topic,compression.type=zstd`` sets two properties. Use a list if a
            password contains a comma.
        security_protocol: ``plaintext``, ``ssl``, ``sasl_plaintext`` or ``sasl_ssl``. The setting
            may be in any letter case.
        sasl_mechanism: ``PLAIN``, ``SCRAM-SHA-256``, ``SCRAM-SHA-512``, ``GSSAPI`` or
            ``OAUTHBEARER``. Required with a SASL protocol. The setting may be in any letter case.
        sasl_username: The user name, for ``PLAIN`` and ``SCRAM``.
        sasl_password: The user's password.
        ssl_ca_file: The trusted certificates. If it is not set, the system's are used.
        ssl_certificate_file: The client certificate. Set it together with ``ssl_key_file``.
        ssl_key_file: Its private key.
        ssl_key_password: The password of the private key.
    """

    bootstrap_servers: str = attrs.field(validator=_servers)
    client_id: str = attrs.field(default="pragmatic-ddd", validator=_name)
    durability: str = attrs.field(default=ALL.name, validator=one_of(DURABILITIES))
    send_timeout: dt.timedelta = attrs.field(
        default=3 * _SECOND, validator=between(_MIN_SEND, _MAX_DURATION)
    )
    largest_body_bytes: int = attrs.field(default=1_000_000, validator=between(1, _MAX_BODY_BYTES))
    sends_side_by_side: int = attrs.field(default=8, validator=between(1, 64))
    consumer_group: str | None = attrs.field(default=None, validator=_group)
    group_instance_id: str | None = attrs.field(default=None, validator=_name)
    auto_offset_reset: str = attrs.field(
        default="earliest", validator=validators.in_(_OFFSET_RESETS)
    )
    consumer_threads: int = attrs.field(default=1, validator=between(1, 256))
    max_attempts: int = attrs.field(default=16, validator=between(1, 1000))
    retry_backoff_base: dt.timedelta = attrs.field(
        default=_SECOND, validator=between(_MILLISECOND, _MAX_DURATION)
    )
    retry_backoff_cap: dt.timedelta = attrs.field(
        default=30 * _SECOND, validator=between(_MILLISECOND, _MAX_DURATION)
    )
    delay: dt.timedelta = attrs.field(default=_ZERO, validator=between(_ZERO, _MAX_DELAY))
    session_timeout: dt.timedelta = attrs.field(
        default=45 * _SECOND, validator=between(_SECOND, _MAX_SESSION)
    )
    max_poll_interval: dt.timedelta = attrs.field(
        default=300 * _SECOND, validator=between(_SECOND, _MAX_HANDLING)
    )
    shutdown_timeout: dt.timedelta = attrs.field(
        default=10 * _SECOND, validator=between(_ZERO, _MAX_DURATION)
    )
    check_at_start: bool = attrs.field(default=False, validator=of_type(bool))
    client_settings: tuple[str, ...] = attrs.field(default=(), validator=_extra, repr=False)

    def __attrs_post_init__(self) -> None:
        super().__attrs_post_init__()
        if self.max_poll_interval < self.session_timeout:
            raise ValueError(
                f"max_poll_interval = {self.max_poll_interval}: must be at least session_timeout, "
                f"which is {self.session_timeout}"
            )

    @classmethod
    def bind(cls, source: IConfigurationSource) -> Self:
        """Read the keys ``kafka.*``.

        Raises:
            ConfigurationError: A setting is missing or invalid.
        """
        check_port("source", source, IConfigurationSource)
        return bind(cls, ClientSettingsSource(source), prefix="kafka")

    @property
    def durability_profile(self) -> Durability:
        """The profile that ``durability`` names."""
        return DURABILITIES[self.durability]

    @property
    def topics_of_the_group(self) -> list[str]:
        """The group's dead-letter topic and, if a delay is set, its delay topic."""
        if self.consumer_group is None:
            return []
        delayed = [delay_topic(self.consumer_group)] if self.delay > _ZERO else []
        return [dead_letter_topic(self.consumer_group), *delayed]
