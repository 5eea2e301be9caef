"""The supervisor's log."""

import logging

from falconq_cluster.supervisor.console import logging_in_thread


def test_a_handler_that_raises_loses_only_that_record(capsys):
    written = []

    class Careless(logging.Handler):
        def emit(self, record):
            written.append(1 / record.args[0])

    logger = logging.getLogger(__name__)
    logger.addHandler(Careless())
    with logging_in_thread(logger):
        for number in (0, 1):
            logger.error("%d", number)
    assert written == [1]
    assert "ZeroDivisionError" in capsys.readouterr().err
