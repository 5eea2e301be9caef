"""The log on the console, for an application that has given the root logger no handler."""

from __future__ import annotations

import logging
import sys

from falconq_cluster.supervisor.program import LOG_FORMAT


def log_to_console(level: str) -> None:
    """Like `logging.basicConfig`, but leaves out the lines that a logger's own handler prints, as Django's does."""
    handler = logging.StreamHandler()
    handler.addFilter(_is_not_printed_yet)
    logging.basicConfig(level=level, format=LOG_FORMAT, handlers=[handler])


def _is_not_printed_yet(record: logging.LogRecord) -> bool:
    logger = logging.getLogger(record.name)
    while logger.parent is not None:
        for each in logger.handlers:
            is_console = isinstance(each, logging.StreamHandler) and each.stream in (sys.stdout, sys.stderr)
            if is_console and record.levelno >= each.level and each.filter(record):
                return False
        logger = logger.parent
    return True
