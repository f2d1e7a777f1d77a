"""Time-ordered identifiers: UUID version 7."""

import datetime as dt
import hashlib
import os
import time
import uuid


def uuid7() -> uuid.UUID:
    """Return a new UUID version 7 (RFC 9562, section 5.7; method 3 of section 6.2).

    48 bits of Unix milliseconds, 12 bits of the fraction of that millisecond, 62 random bits.
    The random bits come from the operating system, so a forked process does not repeat them.
    """
    return uuid.UUID(int=_uuid7_number(time.time_ns(), os.urandom(8)))


def uuid7_text() -> str:
    """Return a new UUID version 7 in its canonical form of 36 characters.

    It starts with the current time, so it suits a primary key::

        order_id = uuid7_text()
    """
    number = _uuid7_number(time.time_ns(), os.urandom(8))
    digits = f"{number:032x}"  # a UUID object takes three times as long
    return f"{digits[:8]}-{digits[8:12]}-{digits[12:16]}-{digits[16:20]}-{digits[20:]}"


def derived_uuid7_text(at: dt.datetime, *parts: str) -> str:
    """Return a UUID version 7 for a time, with a hash of the parts in place of the random bits."""
    digest = hashlib.sha256("\0".join(parts).encode()).digest()
    nanoseconds = round(at.timestamp() * 1_000_000) * 1000
    return str(uuid.UUID(int=_uuid7_number(nanoseconds, digest[:8])))


def _uuid7_number(nanoseconds: int, random_bytes: bytes) -> int:
    milliseconds, rest = divmod(nanoseconds, 1_000_000)
    fraction = (rest << 12) // 1_000_000
    random = int.from_bytes(random_bytes, "big") >> 2
    return (
        (milliseconds & 0xFFFF_FFFF_FFFF) << 80 | 0x7 << 76 | fraction << 64 | 0b10 << 62 | random
    )
