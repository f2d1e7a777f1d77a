"""Decompresses message bodies. Remoting producers compress those of 4 KiB or more.

The first bytes identify the format, because the gRPC proxy reports every format as gzip.
"""

import zlib
from typing import NamedTuple

_LZ4_MAGIC = b"\x04\x22\x4d\x18"
_ZSTANDARD_MAGIC = b"\x28\xb5\x2f\xfd"
_ZLIB_OR_GZIP = zlib.MAX_WBITS | 32


class _Output(NamedTuple):
    """What a decompressor produced until its frame ended, its input ended or it hit the limit."""

    content: bytes
    is_complete: bool
    has_trailing_data: bool


def decompress(body: bytes, max_bytes: int) -> bytes:
    """Decompress one zlib, gzip, LZ4 or Zstandard frame, and stop if it exceeds ``max_bytes``.

    Raises:
        ValueError: The body is invalid or too large, or its format's package is not installed.
    """
    if body.startswith(_LZ4_MAGIC):
        output = _read_lz4(body, max_bytes)
    elif body.startswith(_ZSTANDARD_MAGIC):
        output = _read_zstandard(body, max_bytes)
    else:
        output = _read_zlib(body, max_bytes)
    if len(output.content) > max_bytes:
        raise ValueError(f"the decompressed body exceeds the limit of {max_bytes} bytes")
    if not output.is_complete:
        raise ValueError("the compressed body is truncated")
    if output.has_trailing_data:
        raise ValueError("the compressed body has trailing data")
    return output.content


def _read_zlib(body: bytes, max_bytes: int) -> _Output:
    stream = zlib.decompressobj(_ZLIB_OR_GZIP)
    try:
        content = stream.decompress(body, max_bytes + 1)
    except zlib.error as error:
        raise ValueError(
            f"the compressed body is corrupt, or is not zlib, gzip, LZ4 or Zstandard ({error})"
        ) from error
    return _Output(content, stream.eof, bool(stream.unused_data))


def _read_lz4(body: bytes, max_bytes: int) -> _Output:
    try:
        import lz4.frame
    except ImportError as error:
        raise ValueError(
            "the body is compressed with LZ4, which needs the lz4 package: "
            'in the clone of pragmatic-ddd, run pip install ".[rocketmq-compression]"'
        ) from error
    stream = lz4.frame.LZ4FrameDecompressor()
    try:
        content = stream.decompress(body, max_bytes + 1)
    except RuntimeError as error:
        raise ValueError(f"the LZ4 body is corrupt ({error})") from error
    return _Output(content, stream.eof, bool(stream.unused_data))


def _read_zstandard(body: bytes, max_bytes: int) -> _Output:
    try:
        from compression import zstd
    except ImportError as error:
        raise ValueError(
            "the body is compressed with Zstandard, but this Python was built without its module "
            "compression.zstd"
        ) from error
    stream = zstd.ZstdDecompressor()
    try:
        content = stream.decompress(body, max_bytes + 1)
    except zstd.ZstdError as error:
        raise ValueError(f"the Zstandard body is corrupt ({error})") from error
    return _Output(content, stream.eof, bool(stream.unused_data))
