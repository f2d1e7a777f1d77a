"""Splits server URLs. No error quotes any part of one, because that part may be a password.

``urlsplit`` is not used: its errors quote the URL, and it rejects brackets in a password.
"""

import re
from collections.abc import Iterable
from typing import Final
from urllib.parse import parse_qsl, unquote, unquote_to_bytes

import attrs

from pragmatic_ddd.application.inputs.arguments import RedactedValueError, may_hold_credentials

ENCODE_CREDENTIALS: Final = (
    "percent-encode special characters in the user name and password (/ as %2F, ? as %3F, # as "
    "%23, @ as %40, % as %25)"
)

ENCODE_AMPERSAND: Final = (
    "an option after the password is invalid (hidden, because it may be part of the password): "
    "in a password, write & as %26"
)

_AFTER_PASSWORD = re.compile(r"[?&]\w*passw(?:or)?d=[^&]*&(.*)", re.DOTALL)
_URL = re.compile(r"([A-Za-z][\w+.-]*)://(([^/?#]*)([^?#]*)\??([^#]*)#?(.*))")
_SERVER = re.compile(r"(?:\[([0-9A-Fa-f:.]+(?:%[\w.-]+)?)\]|((?:[\w.-]|%\w\w)*))(?::(.*))?")
_PORT = re.compile(r"0*[0-9]{1,5}")
_MAX_PORT = 65_535
# The options of Redis and database clients whose values may contain an @.
_TEXT_OPTION = re.compile(
    r"[?&](?:user|username|password|passwd|passfile|client_name|\w*application_name|options"
    r"|init_command|read_default_file|host|unix_socket|ssl\w*)=[^&]*"
)


@attrs.frozen(kw_only=True, repr=False)
class Url:
    """The parts of a URL. A missing part is empty.

    Attributes:
        scheme: In lower case.
        username: Percent-decoded.
        password: Percent-decoded.
        host: The name in lower case, or an IP address without brackets.
        port: ``None`` if it is missing.
        path: As written, with its leading slash.
        query: As written.
        fragment: As written.
        is_ambiguous: Whether an ``@`` follows the host. The host and the path may then be parts
            of a password that is not percent-encoded, so they must not be shown.
    """

    scheme: str
    username: str
    password: str
    host: str
    port: int | None
    path: str
    query: str
    fragment: str
    is_ambiguous: bool

    @property
    def options(self) -> list[tuple[str, str]]:
        """The decoded names and values of the query."""
        return parse_qsl(self.query, keep_blank_values=True)


def split_url(text: str) -> Url:
    """Split a URL, ignoring line breaks, tabs and surrounding whitespace.

    Raises:
        RedactedValueError: The URL is malformed. The message names the cause.
    """
    found = _URL.fullmatch(re.sub(r"[\t\r\n]", "", text).strip())
    if found is None:
        raise RedactedValueError(f"got {describe_missing_scheme(text)}")
    scheme, address, authority, path, query, fragment = found.groups()
    credentials, at, server = authority.rpartition("@")
    username, _, password = credentials.partition(":")
    before_last_at = without_text_options(address).rpartition("@")[0]
    is_ambiguous = len(before_last_at) > len(authority) and ":" in before_last_at
    problem = _server_problem(server)
    if re.search(r"[,;]\s*password=", authority, re.IGNORECASE):  # a .NET connection string
        problem = "put the password before the host, as user:password@host"
    if is_ambiguous and (problem or not at):
        raise RedactedValueError(ENCODE_CREDENTIALS)
    if problem:
        raise RedactedValueError(problem)
    ip_address, name, port = _server_parts(server)
    return Url(
        scheme=scheme.lower(),
        username=_decoded(username),
        password=_decoded(password),
        host=ip_address or name.lower(),
        port=int(port) if port else None,
        path=path,
        query=query,
        fragment=fragment,
        is_ambiguous=is_ambiguous,
    )


def describe_missing_scheme(text: str) -> str:
    """Describe a text that does not start with ``scheme://``, without quoting it."""
    text = text.strip()
    if not text:
        return "no scheme: the URL is empty"
    return "a value in quotes (remove them)" if text[0] in "'\"" else "no scheme"


def without_text_options(url: str) -> str:
    """Remove the query options in which an ``@`` is plausible, such as ``?user=ops@shop``."""
    return _TEXT_OPTION.sub("", url)


def options_after_password(url: str) -> list[str]:
    """Return the names of the options that an unescaped ``&`` may have split off a password."""
    found = _AFTER_PASSWORD.search(url)
    return [] if found is None else [name for name, _ in parse_qsl(found[1].strip())]


def without_credentials(message: str, arguments: Iterable[str]) -> str:
    """Hide the command-line arguments that may hold credentials, where a message repeats them."""
    values = [
        part for argument in arguments for part in (argument, re.sub(r"^--[\w-]+=", "", argument))
    ]
    for value in sorted(filter(may_hold_credentials, values), key=len, reverse=True):
        for quoted in (repr(value)[1:-1], value, " ".join(value.split())):
            message = message.replace(quoted, "…")
    return message


def _server_parts(server: str) -> tuple[str, ...]:
    found = _SERVER.fullmatch(server)
    return () if found is None else found.groups("")


def _server_problem(server: str) -> str | None:
    parts = _server_parts(server)
    if "," in server or ";" in server:
        return "got several hosts after one scheme"
    if not parts:
        return "the host contains an invalid character"
    port = parts[-1]
    if port and not (_PORT.fullmatch(port) and 0 < int(port) <= _MAX_PORT):
        return f"the port must be a number from 1 to {_MAX_PORT}"
    return None


def _decoded(text: str) -> str:
    decoded = unquote(text)
    if decoded.encode(errors="replace") != unquote_to_bytes(text.encode(errors="replace")):
        raise RedactedValueError(ENCODE_CREDENTIALS)  # such as %ff, which is not UTF-8
    return decoded
