"""The client's logger. Applications configure it by its name."""

import logging

log = logging.getLogger("falconq.client")

UNNAMED_LOG = logging.getLogger("falconq.client.unnamed")
"""A logger that nobody configures. It shows whether `dictConfig` has disabled all existing loggers by default.

In that case the application did not mean to silence the client, so the supervisor enables the client's logger again.
"""
