"""What a child runs, and what else it gets from its supervisor at its start."""

import signal
from typing import NamedTuple

VARIABLE = "FALCONQ_WORKER_START"
"""The environment variable that passes the supervisor's version and a `Start` to the child, as JSON.

The child removes it before it imports the application. The variable's name and the version's position in the JSON must
never change, because after an upgrade a running supervisor starts children of the new release.
"""
LOG_FORMAT = "%(asctime)s %(levelname)s %(process)d %(name)s: %(message)s"
STACKS_SIGNAL = signal.SIGRTMIN + 9 if hasattr(signal, "SIGRTMIN") else getattr(signal, "SIGINFO", None)
"""The signal that makes a child dump its threads' stacks, even while one holds the GIL. Few applications use it."""
HANGUP, SUSPEND = getattr(signal, "SIGHUP", None), getattr(signal, "SIGTSTP", None)
USER_SIGNALS = tuple(getattr(signal, name) for name in ("SIGUSR1", "SIGUSR2") if hasattr(signal, name))
"""The supervisor passes these on to its children, and `HANGUP` too if the application handles it."""


Script = tuple[str | None, list[str]]
"""How to run a main program again, as a pair of its module's name and its `sys.argv`.

If the name is None, the file `sys.argv[0]` is run.
"""


class Program(NamedTuple):
    """The workers that each child runs. Their `async` handlers share its event loop."""

    names: tuple[str, ...]
    """Each is `MODULE:NAME`, and leads to a worker, a list of workers, or a function that returns either."""
    directory: str
    log_level: str
    jobs_max: int | None
    memory_bytes_max: int | None
    script: Script | None = None
    """If set, the child runs this script instead of importing `names`. The script must call `startup.resume`."""
    is_replacement: bool = False
    """Whether the child takes the place of an earlier one, which has shown that the cluster's address is right."""


class Start(NamedTuple):
    """What a child gets from its supervisor."""

    program: Program
    arguments: list[str]
    supervisor_id: int
    memory: int
    """The descriptor of the shared memory's file, or its handle on Windows."""
    shadowed: list[str]
    """The modules that the supervisor has loaded, and that a file of the same name in `program.directory` would hide.

    The child imports them first, because the client may need them.
    """
