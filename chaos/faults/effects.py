"""What all faults share: a fault is ended by a function, which also checks that the fault was in force."""

import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

End = Callable[[], None]


class NotInForceError(Exception):
    """Ending a fault has shown that it had no effect."""


def pulsed(begin: Callable[[], End], times: Iterator[tuple[float, float]]) -> End:
    """Has a fault come and go. Each pair has the seconds of a pulse and of the rest after it. One must be in force."""
    is_over, first = threading.Event(), begin()

    def pulse() -> bool:
        end, was_in_force = first, False
        while True:
            active_seconds, rest_seconds = next(times)
            is_over.wait(active_seconds)
            try:
                end()
                was_in_force = True
            except NotInForceError:
                pass
            if is_over.wait(rest_seconds):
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


def together(ends: Sequence[End]) -> End:
    """Returns a function that ends all of these faults, even if one was not in force."""
    stack = ExitStack()
    for end in ends:
        stack.callback(end)
    return stack.close
