"""The first steps of a child.

The application's modules are imported before the client, asyncio and logging are, so they find the process as they
would under `python app.py`. A module may thus begin with gevent's `patch_all`.
"""

import faulthandler
import importlib
import io
import json
import os
import runpy
import signal
import sys
from collections.abc import Callable

from falconq_cluster import __version__
from falconq_cluster.supervisor.program import STACKS_SIGNAL, USER_SIGNALS, VARIABLE, Program, Start

resume: Callable[[], int] | None = None
"""The function that runs the workers and returns the exit code. It is set only in a child with a `Program.script`.

That script must import the workers' modules and then call this. Whatever the script sets up around the call therefore
applies to every job.
"""


def main() -> None:
    """Runs in the child. An error in the application's own code is raised, so that its traceback is shown."""
    global resume  # noqa: PLW0603 (the call passes through the user's script)
    version, given = json.loads(os.environ.pop(VARIABLE))
    if version != __version__:
        sys.exit(f"falconq: version {__version__} was installed while {version} ran; start the command again")
    program, *others = given
    start = Start(Program(*program), *others)
    descriptor = start.memory
    if sys.platform == "win32":
        import msvcrt  # noqa: PLC0415 (only Windows has it)

        descriptor = msvcrt.open_osfhandle(start.memory, os.O_RDWR)
    elif STACKS_SIGNAL is not None:
        faulthandler.register(STACKS_SIGNAL, descriptor)
    if sys.stderr is not None:
        faulthandler.enable()  # A crash in native code shows where each thread was.
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(line_buffering=True)  # A crash or a kill would lose what earlier jobs have printed.
    for each in USER_SIGNALS:
        signal.signal(each, _ignore)  # Not SIG_IGN, because subprocesses would inherit that.
    if hasattr(os, "register_at_fork"):
        os.register_at_fork(after_in_child=_restore_user_signals)
    os.set_inheritable(descriptor, False)

    def run_workers() -> int:
        global resume  # noqa: PLW0603
        resume = None
        from falconq_cluster.supervisor.application import run  # noqa: PLC0415 (it must follow the application)

        return run(start.program, descriptor, start.supervisor_id)

    if start.program.script is None:
        _import_application(start)
        sys.exit(run_workers())
    resume = run_workers
    module, sys.argv = start.program.script
    if module is None:
        runpy.run_path(sys.argv[0], run_name="__main__")
    else:
        runpy.run_module(module, run_name="__main__", alter_sys=True)
    if resume is not None:
        sys.exit(f"falconq: {module or sys.argv[0]} ran again in a worker process, but did not reach the command")


def _ignore(*_: object) -> None:
    pass


def _restore_user_signals() -> None:
    for each in USER_SIGNALS:
        if signal.getsignal(each) is _ignore:
            signal.signal(each, signal.SIG_DFL)


def _import_application(start: Start) -> None:
    sys.argv = start.arguments
    for name in start.shadowed:  # Otherwise the client would get the application's queue.py, for example.
        importlib.import_module(name)
    sys.path.insert(0, start.program.directory)
    for name in start.program.names:
        module = name.partition(":")[0]
        try:
            importlib.import_module(module)
        except ModuleNotFoundError as error:
            if not f"{module}.".startswith(f"{error.name}."):
                raise  # The module itself imports something that is missing.
