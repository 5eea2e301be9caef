"""Reads the text of a position in a topic's stream, which the Durable Streams protocol calls an offset.

    0000000000000000012_1b7e3a0c2f1-2a_5.0.7
    sum                 creation       next offset of each partition

The sum comes first and has a fixed width, so that a reader's later offsets sort after its earlier ones. The suffix `_r`
marks a position that skips removed messages. After a restore, a third number beside the creation names it. Clients must
treat the text as opaque, and they store it, so every later release must still read it.
"""

import re

from falconq_cluster.common.errors import bad_field, quoted
from falconq_cluster.server.broker.api.following import StreamPosition

_OFFSET = re.compile(
    r"[0-9]{19}_(?P<ms>[0-9a-f]{1,16})-(?P<index>[0-9a-f]{1,16})(-(?P<restore>[0-9a-f]{1,16}))?"
    r"_(?P<offsets>[0-9]{1,19}(\.[0-9]{1,19})*)(?P<mark>_r)?"
)


def read_offset(text: str, field: str) -> StreamPosition:
    """Parses a `StreamPosition.text`. Raises: bad_request, which names `field`."""
    if (match := _OFFSET.fullmatch(text)) is not None:
        creation = int(match["ms"], 16), int(match["index"], 16)
        offsets = () if match["offsets"] == "0" else tuple(map(int, match["offsets"].split(".")))
        restored_index = int(match["restore"] or "0", 16)
        position = StreamPosition(creation, offsets, match["mark"] is not None, restored_index)
        if position.text == text:  # The sum reveals an offset that was cut short or edited.
            return position
    raise bad_field(
        field, f"'{field}' is {quoted(text)}; send an offset that the topic's stream has returned, unchanged"
    )
