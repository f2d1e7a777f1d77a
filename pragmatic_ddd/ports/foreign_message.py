"""A received message that has no CloudEvents attributes."""

import json
import re
from collections.abc import Mapping
from decimal import Decimal
from typing import Any, Final, NoReturn

import attrs

MAX_DEPTH: Final = 254

# The closing quote is optional, so that an unterminated string is scanned only once.
_TOKEN = re.compile(r'"(?:[^"\\]++|\\.)*+"?|(?P<open>[{\[])|(?P<close>[}\]])', re.DOTALL)


@attrs.frozen(kw_only=True)
class ForeignMessage:
    """The argument of a topic's decoder.

    Attributes:
        body: The body.
        topic: The topic that it was sent to.
        id: Identifies it across redeliveries and redrives. It is empty if the broker has no id.
        key: Its key or routing key, or an empty string.
        headers: Its headers, as text.
        redriven_for: The consumer group whose dead letter it was, if any.
    """

    body: bytes = attrs.field(repr=False)
    topic: str = ""
    id: str = ""
    key: str = ""
    headers: Mapping[str, str] = attrs.field(factory=dict, repr=False)
    redriven_for: str | None = None

    def json(self) -> Any:  # noqa: ANN401  # parsed JSON
        """Parse the body. A number with a fraction or an exponent becomes a ``Decimal``.

        Raises:
            ValueError: It is not JSON in UTF-8, or has more than 254 levels.
        """
        return parse_json(self.body.decode("utf-8-sig").removesuffix("\0"))  # as C may send it


def parse_json(text: str) -> Any:  # noqa: ANN401  # parsed JSON
    """Parse text like ``ForeignMessage.json``."""
    depth = 0
    for token in _TOKEN.finditer(text) if text.count("{") + text.count("[") > MAX_DEPTH else ():
        depth += (token.lastgroup == "open") - (token.lastgroup == "close")
        if depth > MAX_DEPTH:
            raise ValueError(f"expected at most {MAX_DEPTH} levels of JSON, got more")
    return json.loads(text, parse_float=Decimal, parse_constant=_reject_constant)


def _reject_constant(name: str) -> NoReturn:
    raise ValueError(f"expected a finite number, got {name}")
