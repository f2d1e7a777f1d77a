"""The ``cdc.*`` settings."""

import datetime as dt
import re
from typing import Any, Self
from urllib.parse import urlsplit

import attrs
from attrs import validators

from pragmatic_ddd.application.configuration import bind
from pragmatic_ddd.application.inputs.arguments import (
    between,
    check_port,
    check_type,
    non_blank,
    of_type,
    optional_secret,
    safe_repr,
)
from pragmatic_ddd.ports import IConfigurationSource

MAX_NAME_LENGTH = 63  # of a PostgreSQL replication slot

_NAME = re.compile(f"[a-z_][a-z0-9_]{{0,{MAX_NAME_LENGTH - 1}}}")
_URL = re.compile(r"https?://[A-Za-z0-9._:\[\]-]+(?:/[A-Za-z0-9._~%/-]*)?")
# A comma before a property name, which always contains a dot.
_SEPARATOR = re.compile(r",(?=\s*\w+\.[\w.-]+\s*=)")
_optional_text = validators.optional(non_blank())


def _is_url(text: str) -> bool:
    try:
        parts = urlsplit(text)
        host = (parts.hostname or "").encode("idna")
        return bool(_URL.fullmatch(text) and host and parts.port != 0)
    except ValueError:  # its message may contain a password
        return False


def _name(_: object, attribute: "attrs.Attribute[Any]", value: object) -> None:
    if value is not None and not (isinstance(value, str) and _NAME.fullmatch(value)):
        raise ValueError(
            f"{attribute.name} = {safe_repr(value)}: must be 1 to {MAX_NAME_LENGTH} lowercase "
            "letters, digits or '_', and not start with a digit"
        )


def _properties(_: object, attribute: "attrs.Attribute[Any]", value: tuple[object, ...]) -> None:
    check_type(attribute.name, value, tuple)
    for index, line in enumerate(value):
        if not isinstance(line, str) or not re.match(r"\s*[\w.-]+\s*=", line):
            raise ValueError(f"{attribute.name}[{index}]: expected name=value")


@attrs.frozen(eq=False)
class _PropertiesSource:
    """Wraps a source so that ``cdc.properties`` is not split at commas inside a value."""

    source: IConfigurationSource

    def get(self, key: str) -> object:
        value = self.source.get(key)
        if key == "cdc.properties" and isinstance(value, str) and value.strip():
            return [line.strip() for line in _SEPARATOR.split(value)]
        return value

    def __getattr__(self, name: str) -> object:
        return getattr(self.source, name)  # the optional methods, such as keys and origin


@attrs.frozen(kw_only=True)
class CdcConfig:
    """The settings of ``CdcConnector``. Their keys are ``cdc.connect-url`` and so on.

    The commands that manage the connector need ``cdc.connect-url``, and so does the ``relay`` role
    unless ``outbox.mode`` is ``relay``.

    Attributes:
        connect_url: The REST API of Kafka Connect, as ``http://host:port`` or ``https://…``,
            without credentials. Several workers, separated by commas, are tried in turn.
        name: The name of the connector, and of PostgreSQL's slot and publication. It must be unique
            in the Kafka cluster, and match ``[a-z_][a-z0-9_]{0,62}``. If it is not set, it joins
            the names of the database, schema and table.
        connect_username: The user for HTTP basic authentication.
        connect_password: That user's password.
        connect_ca_file: The trusted certificates. If it is not set, the system's are used.
        connect_certificate_file: The client certificate.
        connect_key_file: Its private key, unencrypted.
        connect_timeout: The time that a worker may take to respond.
        database_host: The primary server as Connect reaches it, without a pooler. If it is not set,
            it is the engine's.
        database_port: Its port. If it is not set, it is the engine's.
        database_user: The connector's database user. If it is not set, it is the engine's.
        database_password: That user's password, or a placeholder for one of Connect's config
            providers, such as ``${file:/run/secrets/db.properties:password}``. The engine's
            password is never sent to Connect.
        kafka_bootstrap_servers: The brokers as Connect reaches them, for the schema history of
            MariaDB and MySQL. If it is not set, it is the application's.
        extract_headers: Whether records get the headers ``ce_time`` and ``ce_traceparent``. This
            library's consumers do not need them, and they cost CPU time in the connector.
        read_back: Whether a row is confirmed only once its id has been read from Kafka. Otherwise,
            the connector's offset is trusted, and an event that it skips is lost.
        properties: Additional connector properties, each as ``name=value``. Those that the
            delivery guarantees depend on are rejected.
    """

    # repr=False keeps a rejected URL, which may contain a password, out of the error.
    connect_url: str | None = attrs.field(
        default=None, validator=validators.optional(of_type(str)), repr=False
    )
    name: str | None = attrs.field(default=None, validator=_name)
    connect_username: str | None = attrs.field(default=None, validator=optional_secret)
    connect_password: str | None = attrs.field(default=None, validator=optional_secret, repr=False)
    connect_ca_file: str | None = attrs.field(default=None, validator=_optional_text)
    connect_certificate_file: str | None = attrs.field(default=None, validator=_optional_text)
    connect_key_file: str | None = attrs.field(default=None, validator=_optional_text)
    connect_timeout: dt.timedelta = attrs.field(
        default=dt.timedelta(seconds=30),
        validator=between(dt.timedelta(milliseconds=100), dt.timedelta(minutes=10)),
    )
    database_host: str | None = attrs.field(default=None, validator=_optional_text)
    database_port: int | None = attrs.field(
        default=None, validator=validators.optional(between(1, 65535))
    )
    database_user: str | None = attrs.field(default=None, validator=_optional_text)
    database_password: str = attrs.field(
        default="${env:CDC_DATABASE_PASSWORD}", validator=optional_secret, repr=False
    )
    kafka_bootstrap_servers: str | None = attrs.field(default=None, validator=_optional_text)
    extract_headers: bool = attrs.field(default=True, validator=of_type(bool))
    read_back: bool = attrs.field(default=True, validator=of_type(bool))
    properties: tuple[str, ...] = attrs.field(default=(), validator=_properties, repr=False)

    def __attrs_post_init__(self) -> None:
        # Not in a validator, whose message ``bind`` would hide.
        urls = [] if self.connect_url is None else self.connect_url.split(",")
        if not all(_is_url(url.strip()) for url in urls):
            raise ValueError("connect_url must be http(s)://host:port, without credentials")
        if self.connect_username is None and self.connect_password is not None:
            raise ValueError("connect_password needs connect_username")
        if (self.connect_certificate_file is None) is not (self.connect_key_file is None):
            raise ValueError("connect_certificate_file and connect_key_file must be set together")
        has_tls_files = self.connect_ca_file or self.connect_certificate_file
        if has_tls_files and "http://" in (self.connect_url or ""):
            raise ValueError("connect_ca_file and connect_certificate_file need an https URL")

    @classmethod
    def bind(cls, source: IConfigurationSource) -> Self:
        """Read the keys ``cdc.*``.

        Raises:
            ConfigurationError: A setting is invalid.
        """
        check_port("source", source, IConfigurationSource)
        return bind(cls, _PropertiesSource(source), prefix="cdc")

    @property
    def extra_properties(self) -> dict[str, str]:
        """``properties`` by name."""
        pairs = (line.split("=", 1) for line in self.properties)
        return {name.strip(): value.strip() for name, value in pairs}
