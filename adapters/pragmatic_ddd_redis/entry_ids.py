"""Compares the ids of stream entries, which consist of a time in milliseconds and a number."""

from typing import Final

BEGINNING: Final = b"0-0"

_HIGHEST_NUMBER = 2**64 - 1


def parse_id(entry_id: bytes) -> tuple[int, int]:
    """Return the two parts of an id, which sort like the entries."""
    milliseconds, _, number = entry_id.partition(b"-")
    return int(milliseconds), int(number)


def before(entry_id: bytes) -> bytes:
    """Return the id that immediately precedes this one."""
    milliseconds, number = parse_id(entry_id)
    if number:
        return b"%d-%d" % (milliseconds, number - 1)
    return b"%d-%d" % (milliseconds - 1, _HIGHEST_NUMBER)
