"""Signal handlers for the running event loop, including the loops of Windows, which have none of their own."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Callable, Iterable
from contextlib import ExitStack


def handle_signals(numbers: Iterable[signal.Signals], callback: Callable[[], None]) -> ExitStack:
    """Calls `callback` in the running loop for each of these signals, until the result is closed."""
    loop, handlers = asyncio.get_running_loop(), ExitStack()
    for number in numbers:
        try:
            loop.add_signal_handler(number, callback)
            handlers.callback(loop.remove_signal_handler, number)
        except NotImplementedError:
            before = signal.signal(number, lambda *_: loop.call_soon_threadsafe(callback))
            handlers.callback(signal.signal, number, before)
    return handlers
