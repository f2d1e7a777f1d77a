"""Stored values as text on a page: the filters of the templates."""

import base64
import datetime as dt
import hashlib
import json
import re
from collections.abc import Callable, Iterator, Mapping

import attrs
from markupsafe import Markup

from pragmatic_ddd._plain_text import escape_controls
from pragmatic_ddd_app.display import counted, duration, number, without_preamble
from pragmatic_ddd_sqlalchemy.operations.jobs.fields import summary_of
from pragmatic_ddd_sqlalchemy.tables import MAX_ERROR_LENGTH

_MAX_PAYLOAD_BYTES = 64_000
_MAX_INDENT = 20
_JSON_TOKEN = re.compile(r'("(?:[^"\\]|\\.)*")(\s*:)?|\{\s*\}|\[\s*\]|[][{},]|[^][{},\s]+')


@attrs.frozen
class Payload:
    """A payload to show.

    Attributes:
        html: The escaped text, indented and highlighted if it is complete JSON.
        size_bytes: Its full size.
        shown_bytes: The size of the part in ``html``.
    """

    html: Markup
    size_bytes: int
    shown_bytes: int


def printable(value: object) -> object:
    """Replace control, bidirectional and other invisible characters in text with escapes."""
    return (
        escape_controls(value)
        if isinstance(value, str) and not isinstance(value, Markup)
        else value
    )


def lines(value: str) -> Markup:
    """Return printable text that keeps its line breaks."""
    return Markup("\n").join(map(escape_controls, value.split("\n")))


def shortened(value: str, length: int = 200) -> str:
    """Cut the middle out of long text, because the cause of an error is often at the end."""
    return value if len(value) <= length else f"{value[: length // 2]} … {value[-length // 2 :]}"


def cause(error: str | None) -> str:
    """Return an error without its preamble. Advice can be anywhere, so a stored one is not cut."""
    return shortened(without_preamble(error or "No error was recorded"), MAX_ERROR_LENGTH)


def flat_summary(fields: Mapping[str, object] | None) -> str:
    """Return the first fields that are not objects or arrays, on one short line."""
    pairs = (fields or {}).items()
    return summary_of({name: value for name, value in pairs if not isinstance(value, dict | list)})


def instant(value: dt.datetime | None) -> str:
    """Format a time in UTC."""
    return "—" if value is None else value.strftime("%Y-%m-%d %H:%M:%S")


def encoded_id(value: str) -> str:
    """Encode an id for a form, in which a browser would change line breaks."""
    return base64.urlsafe_b64encode(value.encode()).decode().rstrip("=")


def decoded_id(value: str) -> str:
    """Reverse ``encoded_id``, or raise ``ValueError``."""
    return base64.b64decode(value + "=" * (-len(value) % 4), b"-_", validate=True).decode()


def digest(value: str) -> str:
    """Return a short name for an error pattern."""
    return hashlib.sha256(value.encode(errors="replace")).hexdigest()[:16]


def payload(content: bytes) -> Payload:
    """Prepare a payload. JSON is only re-indented, so that numbers keep their digits."""
    shown = content[:_MAX_PAYLOAD_BYTES]
    source = shown.decode(errors="backslashreplace")
    try:
        json.loads(source, parse_int=str, parse_float=str)
    except ValueError, RecursionError:
        return Payload(lines(source), len(content), len(shown))
    return Payload(Markup().join(_highlighted(source)), len(content), len(shown))


def _highlighted(source: str) -> Iterator[str]:
    depth, span = 0, Markup('<span class="{}">{}</span>')
    for match in _JSON_TOKEN.finditer(source):
        token = match[0]
        depth += (token in ("{", "[")) - (token in ("}", "]"))
        new_line = "\n" + "  " * min(depth, _MAX_INDENT)
        if token in ("{", "[", ","):
            yield token + new_line
        elif token in ("}", "]"):
            yield new_line + token
        elif match[2]:
            yield span.format("key", printable(match[1])) + ": "
        else:
            yield span.format("string" if match[1] else "literal", printable(token))


FILTERS: dict[str, Callable[..., object]] = {
    function.__name__: function
    for function in (
        cause,
        counted,
        digest,
        duration,
        encoded_id,
        flat_summary,
        instant,
        lines,
        number,
        payload,
        shortened,
    )
}
