"""Parses AMQP URIs without revealing their passwords in errors."""

from typing import Final, Self
from urllib.parse import quote, unquote, urlsplit

import attrs

_RULE: Final = (
    "expected amqp://user:password@host:port/virtual-host or amqps://…, with several URIs "
    "separated by commas; percent-encode special characters in the user, password and virtual host"
)
_PORTS: Final = {"amqp": 5672, "amqps": 5671}
_GUEST: Final = "guest"


@attrs.frozen(kw_only=True)
class BrokerAddress:
    """The address and credentials of one node.

    Attributes:
        host: The host name or IP address.
        port: The TCP port.
        virtual_host: The RabbitMQ virtual host.
        user: The user name.
        password: The password.
        is_encrypted: Whether the connection uses TLS.
    """

    host: str
    port: int
    virtual_host: str
    user: str
    password: str = attrs.field(repr=False)
    is_encrypted: bool

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse an AMQP URI.

        Raises:
            ValueError: The URI is invalid. The message does not quote it.
        """
        try:
            parts = urlsplit(text)
            port = parts.port
        except ValueError:
            raise ValueError(_RULE) from None  # the cause names a part, which may be the password
        virtual_host = unquote(parts.path[1:]) or "/"
        is_plain = not (parts.query or parts.fragment or "/" in parts.path[1:])
        if parts.scheme not in _PORTS or not parts.hostname or port == 0 or not is_plain:
            raise ValueError(_RULE)
        return cls(
            host=parts.hostname,
            port=port or _PORTS[parts.scheme],
            virtual_host=virtual_host,
            user=unquote(parts.username or _GUEST),
            password=unquote(parts.password or _GUEST),
            is_encrypted=parts.scheme == "amqps",
        )

    def __str__(self) -> str:
        scheme = "amqps" if self.is_encrypted else "amqp"
        host = f"[{self.host}]" if ":" in self.host else self.host
        path = "" if self.virtual_host == "/" else f"/{quote(self.virtual_host, safe='')}"
        return f"{scheme}://{host}:{self.port}{path}"


def parse_addresses(text: str) -> tuple[BrokerAddress, ...]:
    """Parse the comma-separated URIs of a cluster's nodes, or raise ``ValueError``."""
    return tuple(BrokerAddress.parse(each.strip()) for each in text.split(","))
