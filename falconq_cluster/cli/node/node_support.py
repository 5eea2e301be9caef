"""Guards for the commands that run a node or open its data, which Windows can't do."""

from collections.abc import Iterator
from contextlib import contextmanager

from falconq_cluster.cli.shell.output import stop
from falconq_cluster.common.errors import EXIT_CONFIGURATION, ConfigurationError, CorruptionError
from falconq_cluster.common.node_requirements import why_no_node


def require_node() -> None:
    """Ends the command if this machine can't run a node or open its data."""
    if reason := why_no_node():
        raise stop(reason, EXIT_CONFIGURATION)


@contextmanager
def on_stored_data() -> Iterator[None]:
    """Ends the command with exit code 78 if this machine can't open the data, or the data is unusable."""
    require_node()
    try:
        yield
    except (ConfigurationError, CorruptionError, OSError) as error:
        raise stop(str(error), EXIT_CONFIGURATION) from error
