"""The message that a ``BrokerAdapter`` sends and receives, and the encoding of its headers.

The headers follow the CloudEvents bindings for HTTP and NATS: each attribute has the prefix
``ce-``, and a percent-encoded value. No text of a user can then end a header or add another.
"""

import re
import string
from collections.abc import Mapping
from typing import Any, Final
from urllib.parse import quote, unquote

import attrs

from pragmatic_ddd.application.inputs.arguments import of_type

_PREFIX: Final = "ce-"
_UNESCAPED: Final = string.punctuation.replace('"', "").replace("%", "")
_QUOTED_STRING: Final = re.compile(r'"((?:[^"\\]|\\.)*+)"')
_QUOTED_PAIR: Final = re.compile(r"\\(.)")


@attrs.frozen
class WireMessage:
    """A message as the broker stores it. The adapter must change neither headers nor body.

    Attributes:
        headers: Its headers. In those that the library writes, such as ``ce-type``, the names and
            values are printable ASCII without spaces.
        body: Its body, which can contain any bytes.
        id: The broker's id of a received message. It must be unique within the topic, and the same
            for each redelivery. Leave it empty if the broker has no such id.
        handle: Whatever the adapter needs to acknowledge or release a received message.
    """

    headers: Mapping[str, str] = attrs.field(repr=False, validator=of_type(Mapping))
    body: bytes = attrs.field(repr=False, validator=of_type(bytes))
    id: str = attrs.field(default="", kw_only=True, validator=of_type(str))
    handle: Any = attrs.field(default=None, kw_only=True, repr=False, eq=False)


def header_value(text: str) -> str:
    """Percent-encode the spaces, ``"``, ``%`` and everything that is not printable ASCII."""
    return quote(text, safe=_UNESCAPED, errors="replace")


def headers_of(attributes: Mapping[str, str]) -> dict[str, str]:
    """Return the headers that carry CloudEvents attributes."""
    return {_PREFIX + name: header_value(value) for name, value in attributes.items()}


def header_bytes(headers: Mapping[str, str]) -> int:
    """Return the size of headers as lines of ``name: value``."""
    return sum(
        len(f"{name}: {value}\r\n".encode(errors="replace")) for name, value in headers.items()
    )


def attributes_in(headers: Mapping[str, str]) -> dict[str, str]:
    """Return the CloudEvents attributes among the headers. Some brokers change a name's case."""
    return {
        name.lower().removeprefix(_PREFIX): unquote(_without_quotes(value))
        for name, value in headers.items()
        if name.lower().startswith(_PREFIX)
    }


def undecodable_header(headers: Mapping[str, str]) -> str | None:
    """Return the name of an attribute's header whose percent-encoded bytes are not UTF-8.

    ``attributes_in`` replaces such bytes, so two different ids would become equal.
    """
    for name, value in headers.items():
        if "%" in value and name.lower().startswith(_PREFIX):
            try:
                unquote(_without_quotes(value), errors="strict")
            except UnicodeDecodeError:
                return name
    return None


def _without_quotes(value: str) -> str:
    """Unescape a double-quoted string of RFC 7230, which the bindings allow a sender to use."""
    quoted = _QUOTED_STRING.fullmatch(value)
    return value if quoted is None else _QUOTED_PAIR.sub(r"\1", quoted[1])
