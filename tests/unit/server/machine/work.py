"""How much work a call is, without a clock."""

import sys
from collections.abc import Callable
from types import FrameType


def calls_of(call: Callable[[], object]) -> int:
    """Functions that the call calls, those written in C too: the same each time, on any machine."""
    count = 0

    def called(_frame: FrameType, event: str, _argument: object) -> None:
        nonlocal count
        count += event in ("call", "c_call")

    before = sys.getprofile()
    sys.setprofile(called)
    try:
        call()
    finally:
        sys.setprofile(before)
    return count
