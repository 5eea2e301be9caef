"""Verifies LevelDB's CRC-32C checksums, for which Python has no function.

A loop over bytes would be a hundred times too slow, so this uses integers as polynomials over GF(2). Data that is
followed by its CRC is a multiple of the CRC's polynomial, and so is a sum of such words. One division therefore
verifies many blocks. Each word is shifted by another amount, so that equal damage in two blocks does not cancel out.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import cache

_POLYNOMIAL = 0x82F63B78 << 1 | 1
"""Castagnoli's, reversed to match little-endian integers."""
_ALL_BITS = 0xFFFFFFFF
_MASK_DELTA = 0xA282EAD8
_SMALL_BITS = 128


def are_intact(blocks: Iterable[tuple[bytes, bytes]]) -> bool:
    """Whether each pair of data and its stored checksum matches."""
    total = 0
    for data, stored in blocks:
        rotated = (int.from_bytes(stored, "little") - _MASK_DELTA) & _ALL_BITS
        crc = (rotated >> 17 | rotated << 15) & _ALL_BITS
        total = total << 1 ^ _ALL_BITS ^ int.from_bytes(data + (crc ^ _ALL_BITS).to_bytes(4, "little"), "little")
    return _remainder(total) == 0


def _remainder(value: int) -> int:
    while value.bit_length() > _SMALL_BITS:
        half = 1 << ((value.bit_length() - 1).bit_length() - 1)
        value = _product(value >> half, _power(half)) ^ (value & ((1 << half) - 1))
    while (excess := value.bit_length() - _POLYNOMIAL.bit_length()) >= 0:
        value ^= _POLYNOMIAL << excess
    return value


@cache
def _power(exponent: int) -> int:
    """The remainder of x to this power, which is a power of two."""
    if exponent < _SMALL_BITS:
        return _remainder(1 << exponent)
    root = _power(exponent // 2)
    return _remainder(_product(root, root))


def _product(value: int, factor: int) -> int:
    product = 0
    for bit in range(factor.bit_length()):
        if factor >> bit & 1:
            product ^= value << bit
    return product
