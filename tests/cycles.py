"""Finds the reference cycles that have become garbage, and names them so that one can find the code."""

import gc
from collections import Counter
from types import FrameType, FunctionType

_PLAIN = {"tuple", "dict", "list", "cell", "traceback", "method", "partial"}


def collect_cycles() -> set[str]:
    """Frees the unreachable objects that are not frozen, and returns a description of each kind of cycle among them."""
    vanished = Counter(map(type, gc.get_objects()))
    gc.set_debug(gc.DEBUG_SAVEALL)
    try:
        gc.collect()
    finally:
        gc.set_debug(0)
    vanished.subtract(map(type, gc.get_objects()))
    # `gc.garbage` lacks the cycles that a finalizer breaks, such as those through a suspended coroutine. Tuples and
    # dictionaries also vanish when the collector merely stops tracking them.
    finalized = sorted(kind.__name__ for kind in +vanished if kind not in (tuple, dict))
    found = {f"finalized: {', '.join(finalized)}"} if finalized else set()
    if gc.garbage:
        found |= _described(gc.garbage)
        gc.garbage.clear()
        gc.collect()
    return found


def _described(garbage: list[object]) -> set[str]:
    """Describes the shortest cycle through each object that is not part of an earlier one."""
    objects = {id(each): each for each in garbage}
    referents = {key: [id(to) for to in gc.get_referents(each) if id(to) in objects] for key, each in objects.items()}
    found, seen = set(), set()
    for start in objects:
        if start not in seen and (cycle := _shortest_cycle(start, referents)) and seen.isdisjoint(cycle):
            seen.update(cycle)
            names = {_name(objects[key]) for key in cycle}
            found.add(", ".join(sorted(names - _PLAIN or names)))
    return found


def _shortest_cycle(start: int, referents: dict[int, list[int]]) -> list[int]:
    paths, seen = [[start]], set()
    for path in paths:
        for key in referents[path[-1]]:
            if key == start:
                return path
            if key not in seen:
                seen.add(key)
                paths.append([*path, key])  # This is the queue of a breadth-first search.
    return []


def _name(member: object) -> str:
    if isinstance(member, FrameType):
        return f"the frame of {member.f_code.co_qualname}:{member.f_lineno}"
    return member.__qualname__ if isinstance(member, FunctionType) else type(member).__name__
