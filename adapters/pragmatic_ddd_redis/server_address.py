"""Parses Redis URLs without revealing their passwords in errors."""

import re
from typing import Final, Self
from urllib.parse import quote, unquote

import attrs

from pragmatic_ddd.application.configuration.urls import ENCODE_CREDENTIALS, Url, split_url
from pragmatic_ddd.application.inputs.arguments import RedactedValueError

TLS: Final = "rediss"
UNIX: Final = "unix"

_SCHEMES: Final = {
    "redis": "redis",
    "valkey": "redis",
    TLS: TLS,
    "valkeys": TLS,
    UNIX: UNIX,
    "redis+socket": UNIX,  # Celery
}
_RULE: Final = "expected redis://host:port/database, rediss://… for TLS, or unix:///path/to/socket"
_PORT: Final = 6379
_DATABASE: Final = re.compile(r"\d{1,5}")
# The options of redis-py that are accepted if they state what the adapter does anyway.
_VERIFYING: Final = {
    "ssl_cert_reqs": ("required", "cert_required"),
    "ssl_check_hostname": ("true", "1", "yes"),
}
_SETTINGS: Final = {
    "username": "redis.username",
    "password": "redis.password",
    "ssl_ca_certs": "redis.tls-ca-file",
    "ssl_certfile": "redis.tls-certificate-file",
    "ssl_keyfile": "redis.tls-key-file",
    "timeout": "redis.send-timeout",
    "socket_timeout": "redis.send-timeout",
    "socket_connect_timeout": "redis.send-timeout",
}


@attrs.frozen(kw_only=True)
class ServerAddress:
    """The address and credentials of a server.

    Attributes:
        scheme: ``redis``, ``rediss`` or ``unix``.
        database: The number of the database, if the URL has one.
        url: The other parts.
    """

    scheme: str
    database: int | None
    url: Url

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse a URL, or raise ``RedactedValueError``."""
        try:
            scheme, url = _split(text)
            _check_location(scheme, url)
            _check_options(scheme, url)
            return cls(scheme=scheme, database=_database(scheme, url), url=url)
        except RedactedValueError as error:
            raise RedactedValueError(f"{_RULE}; {error}") from None

    def connection_options(self) -> dict[str, object]:
        """Return redis-py's arguments for the location of the server and the database."""
        if self.scheme != UNIX:
            return {"host": self.url.host, "port": self.url.port or _PORT, "db": self.database or 0}
        database = {} if self.database is None else {"db": self.database}
        return {"path": unquote(self.url.path), **database}

    def __str__(self) -> str:
        if self.scheme == UNIX:
            return "a Unix socket" if self.url.is_ambiguous else self.url.path
        database = "" if self.database is None else f"/{self.database}"
        return f"{self.url.host}:{self.url.port or _PORT}{database}"


def url_for_redis_py(text: str) -> str:
    """Return a URL that ``Redis.from_url`` cannot misread, or raise ``RedactedValueError``."""
    try:
        scheme, url = _split(text)
    except RedactedValueError as error:
        raise RedactedValueError(f"url: {_RULE}; {error}") from None
    credentials = f"{quote(url.username, safe='')}:{quote(url.password, safe='')}"
    host = f"[{url.host}]" if ":" in url.host else url.host
    port = f":{url.port}" if url.port else ""
    return f"{scheme}://{credentials}@{host}{port}{url.path}?{url.query}"


def _split(text: str) -> tuple[str, Url]:
    url = split_url(text)
    if "sentinel" in url.scheme:
        raise RedactedValueError(
            "Redis Sentinel is not supported: use a proxy or a host name that follows the master"
        )
    if "cluster" in url.scheme:
        raise RedactedValueError("Redis Cluster is not supported: use a standalone server")
    if url.scheme not in _SCHEMES:
        raise RedactedValueError("got another scheme")
    scheme = _SCHEMES[url.scheme]
    if url.is_ambiguous and (scheme != UNIX or url.host):
        raise RedactedValueError(ENCODE_CREDENTIALS)
    return scheme, url


def _check_location(scheme: str, url: Url) -> None:
    if url.fragment:
        raise RedactedValueError("remove the # and what follows it, or write it as %23")
    if scheme == UNIX and url.path in ("", "/"):
        raise RedactedValueError("the path is missing")
    if scheme != UNIX and not url.host:
        raise RedactedValueError("the host is missing")


def _check_options(scheme: str, url: Url) -> None:
    for name, value in url.options:
        if name in _SETTINGS:
            raise RedactedValueError(f"set {_SETTINGS[name]} instead of the option after ?")
        if name in _VERIFYING and scheme != TLS:
            raise RedactedValueError("TLS options need rediss://")
        if name in _VERIFYING and value.lower() not in _VERIFYING[name]:
            raise RedactedValueError(
                f"the server's certificate is always verified: remove {name}, and set "
                f"redis.tls-ca-file if it has a private certificate authority"
            )
        if name != "db" and name not in _VERIFYING:
            raise RedactedValueError(
                "the only supported options after ? are db, ssl_cert_reqs and ssl_check_hostname: "
                "remove the others"
            )


def _database(scheme: str, url: Url) -> int | None:
    texts = [value for name, value in url.options if name == "db"]
    if scheme != UNIX and url.path.strip("/"):
        texts.append(url.path.strip("/"))
    if not all(map(_DATABASE.fullmatch, texts)):
        raise RedactedValueError("the database must be a number")
    numbers = set(map(int, texts))
    if len(numbers) > 1:
        raise RedactedValueError("got two different databases")
    return next(iter(numbers), None)
