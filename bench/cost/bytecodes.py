"""Counts the bytecodes that the nodes execute. Unlike a time, that count does not depend on the machine's load."""

import select
import sysconfig
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from sys import monitoring
from types import CodeType

_TOOL = monitoring.PROFILER_ID
_UNCOUNTED = str(Path(__file__).parents[1]), sysconfig.get_path("stdlib"), "<frozen"
"""The benchmarks play the clients here, and replace parts of the standard library."""
_LIBRARIES = sysconfig.get_path("purelib")


class Bytecodes:
    """Counts the bytecodes of the product and of its libraries, in all threads. A process has only one such counter."""

    def __init__(self) -> None:
        self.total = 0
        self._counts: Counter[int] = Counter()
        self._functions: dict[int, CodeType] = {}
        """Both are keyed by the `id` of a function's code, because hashing the code itself would take much longer."""
        self._responses = select.poll()
        monitoring.use_tool_id(_TOOL, "falconq")
        monitoring.register_callback(_TOOL, monitoring.events.INSTRUCTION, self._executed)
        monitoring.register_callback(_TOOL, monitoring.events.PY_START, self._stop_at_response)

    def take_functions(self) -> dict[CodeType, int]:
        """Returns each function's bytecodes since the last call, in the order in which the functions first ran."""
        counts, self._counts = self._counts, Counter()
        return {self._functions[key]: count for key, count in counts.items()}

    @contextmanager
    def counting(self) -> Iterator[None]:
        monitoring.set_events(_TOOL, monitoring.events.INSTRUCTION)
        try:
            yield
        finally:
            monitoring.set_events(_TOOL, monitoring.events.NO_EVENTS)

    @contextmanager
    def counting_until_readable(self, descriptor: int) -> Iterator[None]:
        """Counts until the first call after bytes have arrived at this socket."""
        self._responses.register(descriptor, select.POLLIN)
        monitoring.set_events(_TOOL, monitoring.events.INSTRUCTION | monitoring.events.PY_START)
        try:
            yield
        finally:
            monitoring.set_events(_TOOL, monitoring.events.NO_EVENTS)
            self._responses.unregister(descriptor)

    def _executed(self, code: CodeType, _offset: int) -> object:
        if (key := id(code)) not in self._functions:
            if code.co_filename.startswith(_UNCOUNTED) and not code.co_filename.startswith(_LIBRARIES):
                return monitoring.DISABLE
            self._functions[key] = code
        self._counts[key] += 1
        self.total += 1
        return None

    def _stop_at_response(self, _code: CodeType, _offset: int) -> None:
        if self._responses.poll(0):
            monitoring.set_events(_TOOL, monitoring.events.NO_EVENTS)
