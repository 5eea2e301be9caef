"""The exit codes that the commands share with the supervisor of workers."""

from falconq_cluster.common.errors import FalconQError

FAILED = 1
USAGE = 2
REFUSED = 65
"""The cluster refused the request, and will refuse it again."""
UNAVAILABLE = 69
"""No node handled the request in time, and nothing was changed."""
UNKNOWN = 75
"""The request may have been carried out, or may still be."""
_REFUSALS = range(400, 429)


def exit_code_of(error: FalconQError) -> int:
    """Returns the exit code for an error. The less that is known about the outcome, the higher it is."""
    if error.code.code == "unknown_outcome":
        return UNKNOWN
    return REFUSED if error.code.status in _REFUSALS else UNAVAILABLE
