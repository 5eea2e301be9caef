"""What all faults share: a fault is ended by a function, which also checks that the fault was in force."""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

End = Callable[[], None]


class NotInForceError(Exception):
    """Ending a fault has shown that it had no effect."""


def pulsed(begin: Callable[[], End], active_seconds: float, period_seconds: float) -> End:
    """Has a fault begin once in each period, and end after its active time. At least one pulse must be in force."""
    is_over, first = threading.Event(), begin()

    def pulse() -> bool:
        end, was_in_force = first, False
        while True:
            is_over.wait(active_seconds)
            try:
                end()
                was_in_force = True
            except NotInForceError:
                pass
            if is_over.wait(period_seconds - active_seconds):
                return was_in_force
            end = begin()

    thread = ThreadPoolExecutor(1)
    pulses = thread.submit(pulse)

    def end_all() -> None:
        is_over.set()
        thread.shutdown()
        if not pulses.result():
            raise NotInForceError("none of its pulses had an effect")

    return end_all
