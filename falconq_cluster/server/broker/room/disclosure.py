"""Keeps a refusal for lack of room from showing its reader what the reader's roles hide.

The state machine writes a refusal without knowing who will read it. It may describe a later stage of a flow, for which
the writer has no role, and it may name a paused partition key, which other readers than the writer may not see.
"""

from collections.abc import Callable

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.machine.room.rule import LATER_STAGE

_BEFORE_KEY = "; the partition key "
"""The end of a refusal's text names the paused key after these words (machine/room/admission.py)."""


def for_writer(error: FalconQError, sees: Callable[[str], bool]) -> FalconQError:
    """Returns the error without the name and the figures of a later stage, unless the writer `sees` that topic.

    The names in `details` stay, because clients tell by them which kind of limit is reached.
    """
    stage = error.details.get(LATER_STAGE)
    if not isinstance(stage, str) or sees(stage):
        return error
    text = "these jobs lead to another topic, which is full; retry later, or ask an operator to make room there"
    return FalconQError(error.code.code, text, details=dict.fromkeys(error.details))


def without_key(text: str) -> str:
    """Returns a refusal's text for a reader who may not see partition keys."""
    start, has_key, _ = text.partition(_BEFORE_KEY)
    return f"{start}; a partition key is paused in that topic" if has_key else text
