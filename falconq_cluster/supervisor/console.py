"""The log on the console, for an application that has given the root logger no handler, and for the supervisor."""

import logging
import sys
import threading
import traceback
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from copy import copy
from queue import Full, Queue
from typing import Any

from falconq_cluster.common.text import printable
from falconq_cluster.supervisor.program import LOG_FORMAT

WAITING_MAX = 1_000
"""The most log records that may wait to be written, as when nobody reads the output. Further ones are dropped."""


class SafeFormatter(logging.Formatter):
    """Keeps a job's text, which an error may quote, from controlling the terminal or posing as a line of the log."""

    def __init__(self) -> None:
        super().__init__(LOG_FORMAT)

    def format(self, record: logging.LogRecord) -> str:
        own = copy(record)  # Formatters share a record's `exc_text`.
        own.exc_text = None if record.exc_info else record.exc_text
        return "\n".join(map(printable, super().format(own).split("\n")))

    def formatMessage(self, record: logging.LogRecord) -> str:  # noqa: N802
        return super().formatMessage(record).replace("\n", "\n  ")  # A message may show a stack, so it keeps its lines.

    def formatException(self, ei: Any) -> str:  # noqa: N802
        parts = [each.removesuffix("\n") for each in traceback.format_exception(*ei)]
        # Only the text of an exception begins at the margin and can have several lines.
        return "\n".join(each if each[:1].isspace() else printable(each) for each in parts)


def log_to_console(level: str) -> None:
    """Like `logging.basicConfig`, but leaves out the lines that a logger's own handler prints, as Django's does."""
    root = logging.getLogger()
    # A call such as `logging.warning` adds a default handler to the root logger. The application has not chosen that
    # handler, so it is replaced.
    found = [(getattr(each, "stream", None), getattr(each.formatter, "_fmt", None)) for each in root.handlers]
    is_implied = found == [(sys.stderr, logging.BASIC_FORMAT)] and root.level == logging.WARNING
    handler = logging.StreamHandler()
    handler.addFilter(_is_not_printed_yet)
    handler.setFormatter(SafeFormatter())
    logging.basicConfig(level=level, handlers=[handler], force=is_implied)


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
