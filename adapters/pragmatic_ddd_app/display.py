"""Errors and stored text as the command line and the console show them."""

import re

_PASSWORD = re.compile(r"(://[^\s:/]*:)\S*(?=@)|(password=)[^\s&]+", re.IGNORECASE)
# What precedes the name of the subscriber that failed, in process and behind a broker.
# A stored format: see ADR 0040.
_PREAMBLE = re.compile(
    r"^EventPublishError: event \S+ was not delivered in-process: "
    r"|^[\w.]*SubscribersFailedError: event \S+ \S+ failed in subscriber "
)


def escaped(text: str) -> str:
    """Replace line breaks and control, bidirectional and other invisible characters."""
    if text.isprintable():
        return text
    return "".join(one if one.isprintable() else repr(one)[1:-1] for one in text)


def without_passwords(text: str) -> str:
    """Mask the password of each URL and connection string."""
    return _PASSWORD.sub(r"\1\2***", text)


def without_preamble(error: str) -> str:
    """Return a subscriber's error from the subscriber's name on."""
    return _PREAMBLE.sub("", error)
