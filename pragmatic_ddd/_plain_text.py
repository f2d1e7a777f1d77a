"""The characters that an id, a key or a header may contain, and how to show all others."""

import re

# Control characters, line separators, bidirectional overrides (with embeddings and isolates) and
# surrogates. ``str.isprintable`` also rejects the spaces and joiners of ordinary names, and its
# result depends on the Python version.
_FORBIDDEN = re.compile(r"[\x00-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069\ud800-\udfff]")

# Any valid id or key fits, so that an operator can copy it from an error.
_MAX_QUOTED_LENGTH = 300


def is_plain_text(text: str) -> bool:
    """Return whether a text has no forbidden character."""
    return text.isprintable() or _FORBIDDEN.search(text) is None  # the first test is faster


def forbidden_character_note(text: object) -> str:
    """Return the end of an error message that names the first forbidden character, if any."""
    found = _FORBIDDEN.search(text) if isinstance(text, str) else None
    return "" if found is None else f" with the non-printable character U+{ord(found[0]):04X}"


def escape_controls(text: str) -> str:
    """Escape the forbidden characters, which could forge a line of a log, a terminal or a page.

    A valid id stays as it is, so that an operator can copy it.
    """
    return text if text.isprintable() else _FORBIDDEN.sub(lambda found: repr(found[0])[1:-1], text)


def shortened(text: str) -> str:
    """Return the beginning of a text that is too long for an error message or a log line."""
    return text if len(text) <= _MAX_QUOTED_LENGTH else f"{text[:_MAX_QUOTED_LENGTH]}…"


def short_repr(value: object) -> str:
    """Return the ``repr`` of an id or other data, shortened. For a setting, use ``safe_repr``."""
    return shortened(repr(value))
