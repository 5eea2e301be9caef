"""Damage to valid bytes: the same seed does the same damage."""

import random
from collections.abc import Sequence

CHANGES_MAX = 3
EDGES = b"\x00\x01\x0a\x0d\x20\x7f\x80\xc1\xdd\xff"
"""Bytes at which formats change their mind."""
SLICE_BYTES_MAX = 32


class Mutator:
    """Changes golden inputs: bits, bytes, slices, known words, and the end of another input."""

    def __init__(self, golden: Sequence[bytes], words: Sequence[bytes], seed: int) -> None:
        self._golden = golden
        self._words = words or (b"\x00",)
        self._random = random.Random(seed)
        self.last = b""
        """What a finding is about."""

    def made(self) -> bytes:
        """One of the golden inputs, damaged."""
        return self.damaged(self._golden[self.below(len(self._golden))])

    def damaged(self, golden: bytes) -> bytes:
        """These bytes with one to three changes, which may undo each other."""
        data = bytearray(golden)
        for _ in range(1 + self.below(CHANGES_MAX)):
            self._change(data)
        self.last = bytes(data)
        return self.last

    def below(self, stop: int) -> int:
        """A number from 0 to `stop` - 1; 0 if there is none."""
        return int(self._random.random() * stop)

    def _change(self, data: bytearray) -> None:
        kind, at = self.below(8), self.below(len(data))
        end = at + 1 + self.below(SLICE_BYTES_MAX)
        if kind == 0:
            data[at:] = self._golden[self.below(len(self._golden))][at:]
        elif kind == 1:
            del data[at:]
        elif kind == 2:
            del data[at:end]
        elif kind == 3:
            data[at:at] = data[at:end]
        elif kind == 4:
            data[at:at] = self._words[self.below(len(self._words))]
        elif kind == 5:
            data[at : at + 1] = EDGES[(edge := self.below(len(EDGES))) : edge + 1]
        elif data:
            data[at] ^= 1 << self.below(8)
