"""Starts, inspects and kills child processes. All that differs between operating systems is here.

A child has a session of its own, so it gets no signal from the terminal, and can be killed with all that it has
started. On Linux that includes processes that have left its group, as `timeout` and browsers do. Those that have lost
their parent as well are recognised by a mark in their environment.
"""

import json
import mmap
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from importlib.machinery import PathFinder
from pathlib import Path
from typing import IO, NamedTuple

from falconq_cluster import __version__
from falconq_cluster.supervisor.program import VARIABLE, Program, Start

KILL_S = 5.0
"""How long to wait for a killed process to end. One that is stuck on a dead disk or mount outlives its SIGKILL."""
TRACKER_S = 1.0
"""How long a kill spares the resource tracker of `multiprocessing`.

In that time the tracker removes the semaphores and shared memory of the killed processes.
"""
SELF_END_S = 0.2
"""How long an exited child's subprocesses get to end by themselves, for example because their stdin has closed."""
TERMINATE_S = 1.0
"""How long an exited child's subprocesses get to clean up between SIGTERM and SIGKILL."""
_LOOK_S = 0.01
_MARK_VARIABLE = "_FALCONQ_WORKER"
_BOOTSTRAP = (
    "import os, sys; sys.path[:] = os.environ.pop('FALCONQ_WORKER_PATH').split(os.pathsep); "
    "from falconq_cluster.supervisor.{} import main; main()"
)
_AFTER_END_OF_INPUT = "import os, sys; os.read(0, 1); os.execv(sys.argv[1], sys.argv[1:])"
_PROC = Path("/proc")
_MEMORY_FOLDER = "/dev/shm"  # noqa: S108  # nosec B108


class _Process(NamedTuple):
    id: int
    parent: int
    session: int
    name: str


def memory_file(size: int) -> IO[bytes]:
    """Returns a file of zeros, positioned at its end. It has no name, so it is never left behind."""
    file: IO[bytes]
    try:
        file = open(os.memfd_create("falconq-worker"), "r+b", buffering=0)  # noqa: SIM115, PTH123
    except AttributeError, OSError:  # Many builds of Python lack `os.memfd_create`.
        # Prefer /dev/shm, because a container with a read-only root can't write to /tmp. It is only a fallback for
        # memfd, because it is small and applications fill it.
        folder = _MEMORY_FOLDER if os.access(_MEMORY_FOLDER, os.W_OK) else None
        file = tempfile.TemporaryFile(buffering=0, dir=folder)  # noqa: SIM115
    file.truncate(size)
    file.seek(size)
    return file


def start(program: Program, memory: IO[bytes], mark: str) -> subprocess.Popen[bytes]:
    """Starts a child as a new interpreter with the options and the module path of this one.

    `mark` must be unique. It goes into the child's environment, to identify the processes that the child starts.
    """
    command = [*_interpreter("startup"), *program.names]  # The names only serve to show up in `ps`.

    def environment(handle: int) -> dict[str, str]:
        given = Start(program, sys.argv, os.getpid(), handle, _shadowed_in(program.directory))
        return _environment() | {VARIABLE: json.dumps([__version__, given]), _MARK_VARIABLE: mark}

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


def _shadowed_in(directory: str) -> list[str]:
    """Returns the names of the loaded modules that a different file of the same name in the directory would hide."""
    found = []
    for name, module in sys.modules.copy().items():
        other = None if "." in name else PathFinder.find_spec(name, [directory])
        own = None if other is None else getattr(module, "__file__", None)
        if own and other and other.origin and Path(other.origin).resolve() != Path(own).resolve():
            found.append(name)
    return found


def start_backstop(child_id: int, memory: IO[bytes], mark: str) -> subprocess.Popen[bytes] | None:
    """Starts a process that sleeps until this one has died, and then runs the module `backstop`.

    Process 1 needs none, because all others die with it.
    """
    if sys.platform == "win32" or os.getpid() == 1:
        return None
    command = [*_interpreter("backstop"), str(child_id), str(memory.fileno()), mark]
    return subprocess.Popen(  # noqa: S603 (our own code)  # nosec B603
        [sys.executable, "-S", "-c", _AFTER_END_OF_INPUT, *command],
        env=_environment(),
        stdin=subprocess.PIPE,
        pass_fds=[memory.fileno()],
        start_new_session=True,
    )


def _interpreter(module: str) -> list[str]:
    flags = subprocess._args_from_interpreter_flags()  # type: ignore[attr-defined]  # noqa: SLF001 (as multiprocessing)
    if getattr(sys.__stdout__, "write_through", False):
        flags.append("-u")
    return [sys.executable, *flags, "-c", _BOOTSTRAP.format(module)]


def _environment() -> dict[str, str]:
    return os.environ | {"FALCONQ_WORKER_PATH": os.pathsep.join(map(str, sys.path))}


def kill(child_id: int, mark: str) -> bool:
    """Kills a child, which may have ended, and what it has started. Blocks, and returns whether all have ended."""
    if sys.platform != "win32":
        # Stop the child first, or it would see its subprocesses die and report the jobs that wait for them as failed.
        signal_group(child_id, signal.SIGSTOP)
    began_at, family = time.monotonic(), set[int]()
    while True:
        living, waited_s = list(_living()), time.monotonic() - began_at
        family = {each.id for each in living if each.id in family or _is_started_by(each, child_id, mark)}
        while more := {each.id for each in living if each.parent in family} - family:
            family |= more
        if not family or waited_s > KILL_S:
            kill_group(child_id)
            return not family
        for each in family:
            is_spared = waited_s < TRACKER_S and _is_tracker(each)
            with suppress(ProcessLookupError, PermissionError):
                os.kill(each, signal.SIGCONT if is_spared else signal.SIGKILL)
        time.sleep(_LOOK_S)


def end_session(child_id: int) -> list[str]:
    """Ends the processes that remain in an exited child's session. Blocks, and returns their names and ids."""
    left = _wait_for_session(child_id, SELF_END_S)
    names = _named(left)
    for number, timeout_s in (
        () if sys.platform == "win32" else ((signal.SIGTERM, TERMINATE_S), (signal.SIGKILL, KILL_S))
    ):
        for each in left:
            with suppress(ProcessLookupError, PermissionError):
                os.kill(each.id, number)
        left = left and _wait_for_session(child_id, timeout_s)
    kill_group(child_id)
    return names


def left_by(child_id: int, mark: str) -> list[str]:
    """Returns the names and ids of the processes that outlive a child's exit. Blocks."""
    _wait_for_session(child_id, SELF_END_S)
    return _named(each for each in _living() if _is_started_by(each, child_id, mark))


def _wait_for_session(child_id: int, timeout_s: float) -> list[_Process]:
    """Returns the processes of the child's session that have not ended in this time."""
    deadline = time.monotonic() + timeout_s
    while (left := [each for each in _living() if each.session == child_id]) and time.monotonic() < deadline:
        time.sleep(5 * _LOOK_S)
    return left


def _is_started_by(process: _Process, child_id: int, mark: str) -> bool:
    return process.session == child_id or f"{_MARK_VARIABLE}={mark}".encode() in _read(process.id, "environ")


def _is_tracker(process_id: int) -> bool:
    return b".resource_tracker import main" in _read(process_id, "cmdline")


def _named(found: Iterable[_Process]) -> list[str]:
    """Returns each process's name and id for the log, without its arguments, which may contain secrets."""
    return [f"{each.name} ({each.id})" for each in found if not _is_tracker(each.id)]


def kill_group(child_id: int) -> None:
    """Kills a child and the other processes in its process group. A child may call this for itself."""
    if sys.platform == "win32":
        subprocess.run(["taskkill", "/F", "/T", "/PID", str(child_id)], capture_output=True, check=False)  # noqa: S603, S607  # nosec
    else:
        signal_group(child_id, signal.SIGKILL)


def signal_group(child_id: int, number: int) -> None:
    """Sends a signal to the child's process group. This does not work on Windows."""
    with suppress(ProcessLookupError, PermissionError):
        os.killpg(child_id, number)


def pass_on_ctrl_c(child_id: int) -> None:
    """Sends SIGINT to the child's process group if this process runs in the foreground of a terminal.

    The terminal's Ctrl-C does not reach that group, because the child has a session of its own.
    """
    if sys.platform != "win32":
        with suppress(OSError), Path("/dev/tty").open("rb", buffering=0) as terminal:
            if os.tcgetpgrp(terminal.fileno()) == os.getpgrp():
                signal_group(child_id, signal.SIGINT)


def reap_orphans(own_ids: Collection[int]) -> None:
    """If this is process 1, waits for the ended orphans that it has inherited, which would otherwise stay zombies."""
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


def _read(process_id: int, name: str) -> bytes:
    try:
        return (_PROC / str(process_id) / name).read_bytes()
    except OSError:
        return b""


def _living() -> Iterator[_Process]:
    """Yields the living processes, or nothing if /proc is missing or belongs to another PID namespace."""
    with suppress(OSError):
        if (_PROC / "self").readlink().name != str(os.getpid()):
            return
        for folder in _PROC.iterdir():
            if folder.name.isdigit():
                with suppress(OSError, ValueError):
                    head, _, tail = (folder / "stat").read_bytes().rpartition(b")")
                    state, parent, _, session = tail.split()[:4]
                    if state not in b"ZX":
                        name = head.partition(b"(")[2].decode(errors="replace")
                        yield _Process(int(folder.name), int(parent), int(session), name)
