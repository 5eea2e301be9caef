"""Finds the pause that each fault has cost each meter (`clients/meters.py`): its longest wait for one publish."""

from bisect import bisect_left
from collections.abc import Iterator
from itertools import takewhile

from chaos.judge.operations import NANOSECONDS, Fault, History

RECOVERY_NS = 5 * NANOSECONDS
"""A fault's effects outlast it. So the waits of this time after its end count too, until the next fault begins."""


def pauses(history: History, fault: Fault, *, since: int = 0) -> dict[str, float]:
    """Returns the seconds of each meter that was publishing during the fault, in the order in which they started.

    The time before `since` does not count.
    """
    following = (other.start for other in history.faults if other.start >= fault.end and other is not fault)
    last = min([fault.end + RECOVERY_NS, *following])
    found = {}
    for meter, waits in history.waits.items():
        first = bisect_left(waits, fault.start, key=lambda wait: wait.end)
        met = takewhile(lambda wait: wait.start < last, map(waits.__getitem__, range(first, len(waits))))
        if lengths := [max(0, wait.end - max(wait.start, since)) for wait in met]:
            found[meter] = max(lengths) / NANOSECONDS
    return found


def pauses_by_class(history: History) -> Iterator[tuple[str, int, dict[str, list[float]]]]:
    """Yields each class of fault with its count, and the sorted pauses of each meter."""
    for mode in sorted({fault.mode for fault in history.faults}):
        found = [pauses(history, fault) for fault in history.faults if fault.mode == mode]
        of_meters = {meter: sorted(each[meter] for each in found if meter in each) for meter in history.waits}
        yield mode, len(found), {meter: values for meter, values in of_meters.items() if values}


def describe_pauses(history: History) -> Iterator[str]:
    """Yields a line for each experiment, with the longest pause of each meter."""
    longest: dict[str, dict[str, float]] = {}
    for fault in history.faults:
        of_experiment = longest.setdefault(fault.experiment or fault.mode, {})
        for meter, seconds in pauses(history, fault).items():
            of_experiment[meter] = max(seconds, of_experiment.get(meter, 0.0))
    for name, found in longest.items():
        if found:
            yield f"longest pause in {name}: {', '.join(f'{meter} {each:.2f} s' for meter, each in found.items())}"
