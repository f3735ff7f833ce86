"""Decompresses request bodies in small steps, so that a decompression bomb exhausts neither memory nor the event loop.

Servers call this only after they have authenticated the caller.
"""

import asyncio
import zlib
from collections.abc import AsyncGenerator, Mapping
from contextlib import aclosing
from typing import Final

_SUPPORTED: Final = ("gzip", "deflate")
_UNSUPPORTED: Final = ("br", "zstd", "compress")

_STEP_INPUT_BYTES: Final = 8 << 10
_STEP_OUTPUT_BYTES: Final = 64 << 10


class UnsupportedEncoding(Exception):
    """The body is compressed in a format that is not read here."""


class DamagedBody(Exception):
    """The body is not what its `Content-Encoding` says."""


class ExpandsTooFar(Exception):
    """The decompressed body exceeds its limit."""


def content_encoding(headers: Mapping[str, str]) -> str | None:
    """How the body is compressed, if it is. Raises `UnsupportedEncoding`.

    Unknown values are ignored, because some clients put a character set there.
    """
    encoding = headers.get("Content-Encoding")
    if encoding is None:
        return None
    encoding = encoding.lower()
    if encoding in _UNSUPPORTED:
        raise UnsupportedEncoding(f"Content-Encoding {encoding} is not supported: use gzip, deflate or no compression")
    return encoding if encoding in _SUPPORTED else None


class Decompressor:
    """Decompresses one body, which may arrive in parts and may consist of several concatenated streams."""

    def __init__(self, encoding: str) -> None:
        self._encoding = encoding
        self._stream: zlib._Decompress | None = None

    async def feed(self, data: bytes) -> AsyncGenerator[bytes]:
        """Yields what `data` expands to, and lets other tasks run between steps. Raises `DamagedBody`."""
        for start in range(0, len(data), _STEP_INPUT_BYTES):
            rest = data[start : start + _STEP_INPUT_BYTES]
            while True:
                if self._stream is None:
                    self._stream = zlib.decompressobj(self._window_bits(rest[0]))
                stream = self._stream
                try:
                    part = stream.decompress(rest, _STEP_OUTPUT_BYTES)
                except zlib.error as error:
                    raise DamagedBody(f"the body is not valid {self._encoding} data: {error}") from error
                yield part
                await asyncio.sleep(0)
                if stream.eof:
                    self._stream, rest = None, stream.unused_data
                else:
                    rest = stream.unconsumed_tail
                # After a full step, zlib may have more output although it has taken all input.
                if not rest and (stream.eof or len(part) < _STEP_OUTPUT_BYTES):
                    break

    def end(self) -> None:
        """Raises `DamagedBody` unless the last stream was complete."""
        if self._stream is not None:
            raise DamagedBody(f"the body is truncated: its {self._encoding} data ends too early")

    def _window_bits(self, first_byte: int) -> int:
        if self._encoding == "gzip":
            return 16 + zlib.MAX_WBITS
        # Some clients send "deflate" without the zlib header that HTTP asks for.
        return zlib.MAX_WBITS if first_byte & 0x0F == zlib.DEFLATED else -zlib.MAX_WBITS


async def decompressed(body: bytes, encoding: str, limit_bytes: int) -> bytes:
    """The whole body. Raises `DamagedBody`, and `ExpandsTooFar` as soon as it exceeds `limit_bytes`."""
    decompressor, whole = Decompressor(encoding), bytearray()
    async with aclosing(decompressor.feed(body)) as parts:
        async for part in parts:
            whole += part
            if len(whole) > limit_bytes:
                raise ExpandsTooFar(f"the body exceeds {limit_bytes} bytes when it is decompressed")
    decompressor.end()
    return bytes(whole)
