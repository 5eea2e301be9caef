"""Checks LevelDB's tables from outside the library, which checks an index and a filter only when it opens them (P26).

    table:     data blocks | filter block | metaindex block | index block | footer
    block:     contents | compression u8 | checksum u32
    footer:    handle of the metaindex, handle of the index, zeros, magic number

A handle is an offset and a size. A block is parsed only after its checksum has matched.
"""

import os
from collections.abc import Iterator, Sequence
from pathlib import Path

from falconq_cluster.server.config.platform import drop_from_page_cache
from falconq_cluster.server.storage.checksums import are_intact

STEP_BYTES = 256 * 1024
_FOOTER_BYTES = 48
_MAGIC = (0xDB4775248B80FB57).to_bytes(8, "little")
_TRAILER_BYTES = 5
_SNAPPY_LITERAL_MAX = 60

Span = tuple[int, int]
"""The start and the end of a block with its trailer."""


class FileDamageError(Exception):
    """The message names the damaged part of the file."""


def check_table(path: Path, size: int, *, reads_data: bool) -> Iterator[int]:
    """Yields the bytes that each step has read. Raises: FileDamageError, OSError."""
    with path.open("rb", buffering=0) as file:
        table = _Table(file.fileno(), size)
        metaindex, index = table.footer()
        filters = _handles(table.contents(metaindex, "the metaindex"))
        for span in filters:
            table.read([span], "the filter")
        table.read([index], "the index")
        yield size - min([metaindex, *filters])[0]
        if not reads_data:
            return
        spans: list[Span] = []
        blocks = _handles(table.contents(index, "the index"))
        for span in blocks:
            spans.append(span)
            if span[1] - spans[0][0] >= STEP_BYTES or span is blocks[-1]:
                yield len(table.read(spans, "a data block"))
                spans = []
        # Drop the file from the page cache, so that it does not displace data that the node reads, and so that the next
        # check reads from the disk.
        drop_from_page_cache(file.fileno())


class _Table:
    def __init__(self, descriptor: int, size: int) -> None:
        self._descriptor = descriptor
        self._size = size

    def footer(self) -> tuple[Span, Span]:
        """The metaindex and the index."""
        start = self._size - _FOOTER_BYTES
        footer = os.pread(self._descriptor, _FOOTER_BYTES, start)
        try:
            metaindex, at = _handle(footer, 0)
            index, at = _handle(footer, at)
        except IndexError:
            raise FileDamageError("the footer is cut off") from None
        is_padded = footer[at - 1] != 0 and footer[at:].lstrip(b"\0") == _MAGIC
        if not is_padded or metaindex[1] != index[0] or index[1] != start:
            raise FileDamageError(f"the footer is wrong, at byte {start}")
        return metaindex, index

    def read(self, spans: Sequence[Span], what: str) -> bytes:
        """The verified bytes of consecutive blocks."""
        first, last = spans[0][0], spans[-1][1]
        data = os.pread(self._descriptor, last - first, first)
        places = ((start - first, end - first) for start, end in spans)
        blocks = ((data[start : end - 4], data[end - 4 : end]) for start, end in places)
        if len(data) < last - first or not are_intact(blocks):
            raise FileDamageError(f"{what} has a wrong checksum, between bytes {first} and {last}")
        return data

    def contents(self, span: Span, what: str) -> bytes:
        block = self.read([span], what)
        contents, is_compressed = block[:-_TRAILER_BYTES], block[-_TRAILER_BYTES]
        return _uncompressed(contents) if is_compressed else contents


def _handles(block: bytes) -> list[Span]:
    """The values of an index or metaindex block."""
    end = len(block) - 4 * (1 + int.from_bytes(block[-4:], "little"))
    spans, at = [], 0
    while at < end:
        _shared_bytes, at = read_varint(block, at)
        key_bytes, at = read_varint(block, at)
        _value_bytes, at = read_varint(block, at)
        span, at = _handle(block, at + key_bytes)
        spans.append(span)
    return spans


def _handle(data: bytes, at: int) -> tuple[Span, int]:
    offset, at = read_varint(data, at)
    size, at = read_varint(data, at)
    return (offset, offset + size + _TRAILER_BYTES), at


def read_varint(data: bytes, at: int) -> tuple[int, int]:
    """The number, and the position after it."""
    value = shift = 0
    while (byte := data[at]) & 0x80:
        value |= (byte & 0x7F) << shift
        shift += 7
        at += 1
    return value | byte << shift, at + 1


def _uncompressed(data: bytes) -> bytes:
    """Decodes Snappy's format: literals, and copies of earlier output."""
    _size, at = read_varint(data, 0)
    output = bytearray()
    while at < len(data):
        kind, length = data[at] & 3, (data[at] >> 2) + 1
        extra_bytes = (max(0, length - _SNAPPY_LITERAL_MAX), 1, 2, 4)[kind]
        number = int.from_bytes(data[at + 1 : at + 1 + extra_bytes], "little")
        if kind == 1:
            length, number = (data[at] >> 2 & 7) + 4, data[at] >> 5 << 8 | number
        at += 1 + extra_bytes
        if kind == 0:
            length = number + 1 if extra_bytes else length
            output += data[at : at + length]
            at += length
        else:
            source = output[len(output) - number :][:length]
            output += (source * (length // len(source) + 1))[:length]
    return bytes(output)
