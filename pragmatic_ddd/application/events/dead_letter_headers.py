"""The headers that every broker's consumer adds to a dead letter."""

import datetime as dt
import re
import traceback
from typing import Final

from pragmatic_ddd._redaction import redacted_error
from pragmatic_ddd.application.events.wire_format import DEAD_LETTER_AT
from pragmatic_ddd.application.logs.log_lines import error_text
from pragmatic_ddd.ports.consumer import Failure

_MAX_ERROR_CHARACTERS: Final = 2000
_SHORT_ERROR_CHARACTERS: Final = 200
_UNPRINTABLE: Final = re.compile(r"[\x00-\x1f\x7f-\x9f\ud800-\udfff]+")


def dead_letter_headers(failure: Failure, *, short: bool = False) -> dict[str, str]:
    """Return the attempt count, the error as one printable line, and the current time.

    Args:
        failure: The message's last failure.
        short: Truncate the error further, for a message that would otherwise be too large.
    """
    error = "".join(traceback.format_exception_only(redacted_error(failure.error))).strip()
    if isinstance(failure.error, BaseExceptionGroup):
        error = f"{type(failure.error).__name__}: {error_text(failure.error)}"
    limit = _SHORT_ERROR_CHARACTERS if short else _MAX_ERROR_CHARACTERS
    return {
        **{name: _UNPRINTABLE.sub(" ", text) for name, text in failure.details.items()},
        "dead_letter_attempts": str(failure.attempts),
        "dead_letter_error": _UNPRINTABLE.sub(" ", error)[:limit],
        DEAD_LETTER_AT: dt.datetime.now(dt.UTC).isoformat(),
    }
