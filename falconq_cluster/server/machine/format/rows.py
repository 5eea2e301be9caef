"""The base of the stored values other than messages. The modules `*_rows.py` have one Struct for each kind.

Rules:
- A stored value is a version byte and a msgpack array of the Struct's fields.
- Fields are never reordered, reused or removed; new ones go to the end with a default, so old rows stay readable.
- A change in the bytes that older nodes would write is first enabled by a version command (P18). Until then a field
  that is new has its default, and is left out (`Row.written_count`).
- Maps are written in key order.
- A time has one of the types of machine/times.py, by which a move to another shard shifts it.
"""

from typing import ClassVar

import msgspec


class Row(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The base of all stored values."""

    written_count: ClassVar[int] = 0
    """This many fields are always written, or all of them if it is 0.

    The number never changes, so adding a field does not change the bytes of existing rows.
    """
