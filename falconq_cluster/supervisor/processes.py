"""Starts, inspects and kills child processes. All that differs between operating systems is here.

A child has a session of its own, so it gets no signal from the terminal, and can be killed with all that it has
started. On Linux that includes processes that have left its group, as `timeout` and browsers do.
"""

from __future__ import annotations

import json
import mmap
import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Collection, Iterator
from contextlib import suppress
from pathlib import Path
from typing import IO, NamedTuple

from falconq_cluster.supervisor.program import VARIABLE, Program, Start

_BOOTSTRAP = (
    "import os, sys; sys.path[:] = os.environ.pop('FALCONQ_WORKER_PATH').split(os.pathsep); "
    "from falconq_cluster.supervisor.startup import main; main()"
)
_PROC = Path("/proc")
_MEMORY_FOLDER = "/dev/shm"  # noqa: S108  # nosec B108


class _Process(NamedTuple):
    id: int
    parent: int
    session: int


def memory_file(size: int) -> IO[bytes]:
    """Returns a file of zeros, positioned at its end. It has no name, so it is never left behind."""
    # Many builds of Python lack `memfd_create`, and a container with a read-only root has no /tmp.
    folder = _MEMORY_FOLDER if os.access(_MEMORY_FOLDER, os.W_OK) else None
    file = tempfile.TemporaryFile(buffering=0, dir=folder)  # noqa: SIM115
    file.truncate(size)
    file.seek(size)
    return file


def start(program: Program, memory: IO[bytes]) -> subprocess.Popen[bytes]:
    """Starts an ordinary interpreter with the options and the module path of this one."""
    flags = subprocess._args_from_interpreter_flags()  # type: ignore[attr-defined]  # noqa: SLF001 (as multiprocessing)
    command = [sys.executable, *flags, "-c", _BOOTSTRAP, *program.names]  # The names are for lists of processes.

    def environment(handle: int) -> dict[str, str]:
        given = Start(program, sys.argv, os.getpid(), handle)
        return os.environ | {VARIABLE: json.dumps(given), "FALCONQ_WORKER_PATH": os.pathsep.join(map(str, sys.path))}

    if sys.platform == "win32":
        import msvcrt  # noqa: PLC0415 (only Windows has it)

        os.set_handle_inheritable(handle := msvcrt.get_osfhandle(memory.fileno()), True)
        return subprocess.Popen(  # noqa: S603 (our own code)  # nosec B603
            command,
            env=environment(handle),
            startupinfo=subprocess.STARTUPINFO(lpAttributeList={"handle_list": [handle]}),
            creationflags=subprocess.CREATE_NEW_PROCESS_GROUP,
        )
    return subprocess.Popen(  # noqa: S603 (our own code)  # nosec B603
        command, env=environment(memory.fileno()), pass_fds=[memory.fileno()], start_new_session=True
    )


def kill(child_id: int) -> set[int]:
    """Kills a child, which may have ended, and what it has started. Returns the processes for `have_ended`."""
    if sys.platform == "win32":
        subprocess.run(["taskkill", "/F", "/T", "/PID", str(child_id)], capture_output=True, check=False)  # noqa: S603, S607  # nosec
        return set()
    living = list(_living())
    family = {each.id for each in living if each.session == child_id}
    while more := {each.id for each in living if each.parent in family} - family:
        family |= more
    for each in family - {child_id}:  # A child that kills itself must come last.
        with suppress(ProcessLookupError, PermissionError):
            os.kill(each, signal.SIGKILL)
    with suppress(ProcessLookupError, PermissionError):
        os.killpg(child_id, signal.SIGKILL)
    return family


def suspend(child_id: int) -> None:
    """Keeps a child from seeing the death of its subprocesses, which would fail the jobs that wait for them."""
    if sys.platform != "win32":
        with suppress(ProcessLookupError, PermissionError):
            os.killpg(child_id, signal.SIGSTOP)


def have_ended(process_ids: Collection[int]) -> bool:
    """Returns whether none of these processes runs any more."""
    return not process_ids or not any(each.id in process_ids for each in _living())


def reap_orphans(own_ids: Collection[int]) -> None:
    """Process 1 inherits every orphan, which stays a zombie until it is waited for."""
    if sys.platform == "linux" and os.getpid() == 1:
        with suppress(ChildProcessError):
            while (
                ended := os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
            ) and ended.si_pid not in own_ids:
                os.waitpid(ended.si_pid, 0)


def memory_bytes() -> int:
    """Returns the resident memory of this process on Linux, and its highest value so far on other Unix systems."""
    with suppress(OSError):
        return int((_PROC / "self/statm").read_bytes().split()[1]) * mmap.PAGESIZE
    if sys.platform == "win32":
        return 0
    import resource  # noqa: PLC0415 (Windows lacks it)

    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (1 if sys.platform == "darwin" else 1024)


def _living() -> Iterator[_Process]:
    """Yields nothing where there is no /proc, or where it shows the processes of another namespace."""
    with suppress(OSError):
        if (_PROC / "self").readlink().name != str(os.getpid()):
            return
        for folder in _PROC.iterdir():
            if folder.name.isdigit():
                with suppress(OSError, ValueError):
                    state, parent, _, session, *_ = (folder / "stat").read_bytes().rpartition(b")")[2].split()
                    if state not in b"ZX":
                        yield _Process(int(folder.name), int(parent), int(session))
