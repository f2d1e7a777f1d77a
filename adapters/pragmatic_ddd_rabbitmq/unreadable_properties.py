"""Properties of a message that py-amqp cannot read, replaced by the news of it.

header frame    class, size of the body, properties ──▶ class, size of the body, one header: why

Any client may publish them: a time in milliseconds where AMQP has seconds, a text that is not
UTF-8. Their message would come again on each new connection, and end it again. With properties
that can be read it is received like any other, and what is behind it comes, too.
"""

import struct
from typing import Final

from amqp.exceptions import FrameSyntaxError
from amqp.serialization import decode_properties_basic, dumps

UNREADABLE: Final = "unreadable_properties"  # name of the header that says why

METHOD_FRAME: Final = 1
HEADER_FRAME: Final = 2
_DELIVER: Final = struct.pack(">HH", 60, 60)  # basic.deliver
_TAG_AND_FLAG_BYTES: Final = 9  # delivery tag and redelivered
_PROPERTIES_BEGIN: Final = 12  # behind the class and the size of the body
_HEADERS_ALONE: Final = struct.pack(">H", 1 << 13)

# What py-amqp raises over bytes that it cannot read.
DECODING_ERRORS: Final = (
    ArithmeticError,
    FrameSyntaxError,
    LookupError,
    OSError,
    RecursionError,
    ValueError,
    struct.error,
)


def readable(payload: bytes) -> bytes | None:
    """Return a header frame that can be read in place of one that cannot; ``None`` if it can.

    Args:
        payload: Of a frame of type ``HEADER_FRAME``.
    """
    try:
        decode_properties_basic(payload, _PROPERTIES_BEGIN)
    except DECODING_ERRORS as error:
        reason = f"{type(error).__name__}: {error}"
        headers: bytes = dumps("F", [{UNREADABLE: reason}])
        return payload[:_PROPERTIES_BEGIN] + _HEADERS_ALONE + headers
    return None


def with_readable_routing_key(payload: bytes) -> bytes:
    """Return a method frame; in a delivery, bytes of the routing key that are not UTF-8 become "?".

    RabbitMQ accepts any bytes there, and py-amqp would fail on each redelivery.
    """
    if not payload.startswith(_DELIVER):
        return payload
    consumer_tag = len(_DELIVER)
    exchange = consumer_tag + 1 + payload[consumer_tag] + _TAG_AND_FLAG_BYTES
    key = exchange + 1 + payload[exchange] + 1  # the last field, after its length
    return payload[:key] + payload[key:].decode(errors="surrogateescape").encode(errors="replace")
