"""Configures the format of the log.

A log event has a stable name in the past tense and named fields, and goes to stderr. It never contains a message body,
a key or a token.
"""

import logging
import sys
from typing import Any, TextIO

import structlog

from falconq_cluster.common.text import printable


def configure_logging(*, level: str, log_format: str, stream: TextIO | None = None, **fields: str) -> None:
    """Sets the format of all log lines of the process, and adds `fields` to each."""
    stream = stream or sys.stderr
    threshold = logging.getLevelNamesMapping()[level.upper()]
    renderer: Any = structlog.processors.JSONRenderer()
    if log_format == "console" or (log_format == "auto" and stream.isatty()):
        renderer = _console_renderer(colors=stream.isatty())
    shared: list[Any] = [
        structlog.contextvars.merge_contextvars,
        structlog.processors.add_log_level,
        structlog.processors.TimeStamper(fmt="iso", utc=True),
        structlog.processors.format_exc_info,
    ]
    structlog.configure(
        processors=[*shared, renderer],
        wrapper_class=structlog.make_filtering_bound_logger(threshold),
        logger_factory=structlog.PrintLoggerFactory(stream),
        cache_logger_on_first_use=True,
    )
    structlog.contextvars.clear_contextvars()
    structlog.contextvars.bind_contextvars(**fields)
    # Libraries log through the standard library; their lines get the same format.
    handler = logging.StreamHandler(stream)
    handler.setFormatter(structlog.stdlib.ProcessorFormatter(processor=renderer, foreign_pre_chain=shared))
    logging.basicConfig(handlers=[handler], level=max(threshold, logging.WARNING), force=True)


def _console_renderer(*, colors: bool) -> structlog.typing.Processor:
    """Returns a renderer that escapes control characters, because any client can put them into a logged name."""
    # Tracebacks arrive as text. With its default formatter, an older structlog warns about that.
    render = structlog.dev.ConsoleRenderer(colors=colors, exception_formatter=structlog.dev.plain_traceback)

    def render_escaped(logger: Any, method: str, event: structlog.typing.EventDict) -> str:
        for name, value in event.items():
            if isinstance(value, str):
                lines = value.split("\n") if name in ("exception", "stack") else [value]
                event[name] = "\n".join(map(printable, lines))
        return render(logger, method, event)

    return render_escaped


def json_log(stream: TextIO) -> structlog.typing.FilteringBoundLogger:
    """Returns a JSON logger with the same format, for a process that has not configured logging."""
    stamp = structlog.processors.TimeStamper(fmt="iso", utc=True)
    processors: list[Any] = [structlog.processors.add_log_level, stamp, structlog.processors.JSONRenderer()]
    wrapper = structlog.make_filtering_bound_logger(logging.INFO)
    log: structlog.typing.FilteringBoundLogger = structlog.wrap_logger(
        structlog.PrintLogger(stream), processors=processors, wrapper_class=wrapper
    )
    return log
