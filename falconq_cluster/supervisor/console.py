"""The log on the console, for an application that has given the root logger no handler, and for the supervisor."""

import logging
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from queue import Full, Queue

from falconq_cluster.supervisor.program import LOG_FORMAT

WAITING_MAX = 1_000
"""The most log records that may wait to be written, as when nobody reads the output. Further ones are dropped."""


def log_to_console(level: str) -> None:
    """Like `logging.basicConfig`, but leaves out the lines that a logger's own handler prints, as Django's does."""
    root = logging.getLogger()
    # A call such as `logging.warning` adds a default handler to the root logger. The application has not chosen that
    # handler, so it is replaced.
    found = [(getattr(each, "stream", None), getattr(each.formatter, "_fmt", None)) for each in root.handlers]
    is_implied = found == [(sys.stderr, logging.BASIC_FORMAT)] and root.level == logging.WARNING
    handler = logging.StreamHandler()
    handler.addFilter(_is_not_printed_yet)
    logging.basicConfig(level=level, format=LOG_FORMAT, handlers=[handler], force=is_implied)


@contextmanager
def logging_in_thread(*loggers: logging.Logger) -> Iterator[None]:
    """Runs the handlers of these loggers in a separate thread.

    A full output pipe then can't delay killing a child or extending its leases. Leaving the block waits until the last
    records are written.
    """
    waiting = Queue[logging.LogRecord | None](WAITING_MAX)
    dropped_count = 0

    def hand_over(record: logging.LogRecord) -> bool:
        nonlocal dropped_count
        if threading.current_thread() is writer:
            return True
        try:
            waiting.put_nowait(record)
        except Full:
            dropped_count += 1
        return False

    def write() -> None:
        told_count = 0
        while (record := waiting.get()) is not None:
            try:
                logging.getLogger(record.name).handle(record)
                if count := dropped_count - told_count:
                    told_count += count
                    loggers[0].warning("%d lines of the log were dropped, because it was not read in time.", count)
            except Exception:  # noqa: BLE001 (the application's handler may raise anything)
                logging.Handler().handleError(record)

    writer = threading.Thread(target=write, name="falconq-log", daemon=True)
    writer.start()
    with ExitStack() as stack:
        stack.callback(writer.join)
        stack.callback(waiting.put, None)
        for each in loggers:
            each.addFilter(hand_over)
            stack.callback(each.removeFilter, hand_over)
        yield


def _is_not_printed_yet(record: logging.LogRecord) -> bool:
    logger = logging.getLogger(record.name)
    while logger.parent is not None:
        for each in logger.handlers:
            is_console = isinstance(each, logging.StreamHandler) and each.stream in (sys.stdout, sys.stderr)
            if is_console and record.levelno >= each.level and each.filter(record):
                return False
        logger = logger.parent
    return True
