"""Verifies LevelDB's checksums. It stores a CRC-32C masked, which means rotated and increased by a constant."""

from collections.abc import Iterable

import google_crc32c

_MASK_DELTA = 0xA282EAD8
_ALL_BITS = 0xFFFFFFFF


def are_intact(blocks: Iterable[tuple[bytes, bytes]]) -> bool:
    """Whether each pair of data and its stored checksum matches."""
    return all(_checksum(data) == stored for data, stored in blocks)


def _checksum(data: bytes) -> bytes:
    crc: int = google_crc32c.value(data)
    masked = ((crc >> 15 | crc << 17) + _MASK_DELTA) & _ALL_BITS
    return masked.to_bytes(4, "little")
