"""Parses AMQP URIs without revealing their passwords in errors."""

import re
from typing import Final, Self
from urllib.parse import quote, unquote

import attrs

from pragmatic_ddd.application.configuration.urls import ENCODE_CREDENTIALS, Url, split_url
from pragmatic_ddd.application.inputs.arguments import RedactedValueError

_RULE: Final = (
    "expected amqp://user:password@host:port/virtual-host or amqps://…, with several URIs "
    "separated by commas"
)
_SEPARATOR: Final = re.compile(r"[,;]\s*(?=(?:py)?amqps?://)", re.IGNORECASE)
_HIDDEN: Final = "the address in rabbitmq.url (hidden, because it has an @ that should be %40)"
# The options of RabbitMQ's URI specification, pika and Celery that have an equivalent setting.
_SETTINGS: Final = {
    "heartbeat": "rabbitmq.heartbeat",
    "connection_timeout": "rabbitmq.connect-timeout",
    "socket_timeout": "rabbitmq.connect-timeout",
    "cacertfile": "rabbitmq.tls-ca-file",
    "certfile": "rabbitmq.tls-certificate-file",
    "keyfile": "rabbitmq.tls-key-file",
    "ssl_ca_certs": "rabbitmq.tls-ca-file",
    "ssl_certfile": "rabbitmq.tls-certificate-file",
    "ssl_keyfile": "rabbitmq.tls-key-file",
}
_PORTS: Final = {"amqp": 5672, "amqps": 5671}
_GUEST: Final = "guest"


@attrs.frozen(kw_only=True, repr=False)
class BrokerAddress:
    """The address and credentials of one node.

    Attributes:
        host: The host name or IP address.
        port: The TCP port.
        virtual_host: The RabbitMQ virtual host.
        user: The user name.
        password: The password.
        is_encrypted: Whether the connection uses TLS.
        is_ambiguous: Whether the host and the virtual host may be parts of a misread password.
    """

    host: str
    port: int
    virtual_host: str
    user: str
    password: str
    is_encrypted: bool
    is_ambiguous: bool = False

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse an AMQP URI.

        Raises:
            RedactedValueError: The URI is invalid.
        """
        try:
            url = split_url(text)
            scheme, virtual_host = _checked_scheme(url), _virtual_host(url)
            _check_server(url)
        except RedactedValueError as error:
            raise RedactedValueError(f"{_RULE}; {error}") from None
        return cls(
            host=url.host,
            port=url.port or _PORTS[scheme],
            virtual_host=virtual_host,
            user=url.username or _GUEST,
            password=url.password or _GUEST,
            is_encrypted=scheme == "amqps",
            is_ambiguous=url.is_ambiguous,
        )

    def __repr__(self) -> str:
        return f"<BrokerAddress {self}>"

    def __str__(self) -> str:
        if self.is_ambiguous:
            return _HIDDEN
        scheme = "amqps" if self.is_encrypted else "amqp"
        host = f"[{self.host}]" if ":" in self.host else self.host
        path = "" if self.virtual_host == "/" else f"/{quote(self.virtual_host, safe='')}"
        return f"{scheme}://{host}:{self.port}{path}"


def parse_addresses(text: str) -> tuple[BrokerAddress, ...]:
    """Parse the URIs of a cluster's nodes, or raise ``RedactedValueError``."""
    return tuple(map(BrokerAddress.parse, _SEPARATOR.split(text)))


def _checked_scheme(url: Url) -> str:
    scheme = url.scheme.removeprefix("py")  # Celery's name for py-amqp
    if scheme not in _PORTS:
        raise RedactedValueError("got another scheme")
    return scheme


def _virtual_host(url: Url) -> str:
    name = "" if url.path == "//" else url.path[1:]  # Celery writes the default as //
    if url.is_ambiguous and (url.query or url.fragment or not url.host or set(name) & set("/,:")):
        raise RedactedValueError(ENCODE_CREDENTIALS)
    for mark in "/,#":
        if mark in name or (mark == "#" and url.fragment):
            raise RedactedValueError(f"write {mark} in the virtual host as {quote(mark, safe='')}")
    return unquote(name) or "/"


def _check_server(url: Url) -> None:
    if not url.host:
        raise RedactedValueError("the host is missing")
    if url.query:
        settings = dict.fromkeys(_SETTINGS[name] for name, _ in url.options if name in _SETTINGS)
        remedy = f", and set {', '.join(settings)} instead" if settings else ""
        raise RedactedValueError(f"options after ? are not supported: remove them{remedy}")
