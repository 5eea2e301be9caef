"""The log of `falconq worker` shows a job's text, and is not controlled by it."""

import logging

import pytest

from falconq_cluster.supervisor.console import SafeFormatter

TEXT = "\x1b[2J\r\nforged"


@pytest.mark.parametrize("error", [ValueError(TEXT), ExceptionGroup("several", [ValueError(TEXT)])])
def test_quoted_text_neither_controls_the_terminal_nor_begins_a_line(error):
    with pytest.raises(RuntimeError) as raised:
        raise RuntimeError(TEXT) from error
    record = logging.LogRecord(
        "app", logging.ERROR, "", 0, "It got %s", (TEXT,), (raised.type, raised.value, raised.tb)
    )
    logging.Formatter().format(record)  # Another handler has had the record first.

    lines = SafeFormatter().format(record).splitlines()

    assert all(each.isprintable() and not each.startswith("forged") for each in lines)
    assert "Traceback (most recent call last):" in lines
    assert lines[-1] == r"RuntimeError: \x1b[2J\r\nforged"
