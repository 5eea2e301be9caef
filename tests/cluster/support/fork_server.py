"""Starts nodes by forking a process that has imported them already, which saves half a second of CPU for each start.

A forked node is a direct child of the test process, so it is signalled and waited for like any other.
"""

import atexit
import ctypes
import gc
import json
import os
import signal
import subprocess
import sys
import threading
import time
from contextlib import suppress
from functools import cache
from pathlib import Path

from falconq_cluster.common.errors import ConfigurationError

SERVE = [sys.executable, "-m", "falconq_cluster", "serve"]
PR_SET_PDEATHSIG, PR_SET_CHILD_SUBREAPER = 1, 36
_prctl = ctypes.CDLL(None).prctl
_lock = threading.Lock()


@cache
def _server(parity: int, preload: str, network: int) -> subprocess.Popen[str]:
    """Nodes with odd and with even numbers have different servers, so that a cluster has two hash seeds.

    Each network namespace has its own too, because a forked node is in that of its server.
    """
    command = [sys.executable, "-m", __name__]
    root = Path(__file__).parents[3]
    environment = os.environ | {"LD_PRELOAD": preload}
    pipe = subprocess.PIPE
    server = subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True, cwd=root, env=environment)
    atexit.register(server.communicate)
    return server


class ForkedNode(subprocess.Popen):
    """The process of a command that begins with `SERVE`."""

    def __init__(self, name: str, command: list[str], environment: dict[str, str], log: Path) -> None:
        network = Path("/proc/thread-self/ns/net").stat().st_ino
        self._server = _server(ord(name[-1]) % 2, environment.get("LD_PRELOAD", ""), network)
        self._request = [command[len(SERVE) - 1 :], environment, str(log), str(Path.cwd())]
        super().__init__(command)

    def _execute_child(self, *_: object) -> None:
        with _lock:
            _prctl(PR_SET_CHILD_SUBREAPER, 1)
            try:
                print(json.dumps(self._request), file=self._server.stdin, flush=True)
                self.pid = int(self._server.stdout.readline())
            finally:
                _prctl(PR_SET_CHILD_SUBREAPER, 0)
        self._child_created = True


def _await_fork() -> list:
    """Serves requests. Returns only in a new node, with its request."""
    while line := sys.stdin.readline():
        reader, writer = os.pipe()
        middle = os.fork()
        if not middle:
            # When the middle process exits, the node is handed to the test process, which is the subreaper.
            if node := os.fork():
                os.write(writer, str(node).encode())
                os._exit(0)
            os.close(reader)
            os.close(writer)
            return json.loads(line)
        os.close(writer)
        os.waitpid(middle, 0)
        print(os.read(reader, 32).decode(), flush=True)
        os.close(reader)
    sys.exit()


def _prepare_command() -> None:
    """Builds the parser of `serve` and reads settings once, which would be half of each forked node's start."""
    import typer  # noqa: PLC0415 (only the server needs these)

    from falconq_cluster.cli.node import serve  # noqa: PLC0415

    serve.application = cache(serve.application)
    typer.main.get_command = cache(typer.main.get_command)
    typer.main.get_command(serve.application())
    with suppress(ConfigurationError):  # The result is dropped; only the libraries' caches matter.
        serve.load_settings()
    gc.freeze()


def main() -> None:
    from falconq_cluster.cli import entry  # noqa: PLC0415 (only the server needs it)

    tests = os.getppid()
    entry.import_node()
    _prepare_command()
    arguments, environment, log, directory = _await_fork()
    deadline = time.monotonic() + 60
    while os.getppid() != tests:
        if time.monotonic() > deadline:
            os._exit(1)
        time.sleep(0.001)
    _prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
    with Path(os.devnull).open("rb") as nothing, Path(log).open("ab") as output:
        for file, number in ((nothing, 0), (output, 1), (output, 2)):
            os.dup2(file.fileno(), number)
    os.chdir(directory)
    os.environ.clear()
    os.environ.update(environment)
    sys.argv[1:] = arguments
    sys.orig_argv[1:] = ["-m", "falconq_cluster", *arguments]  # A node restarts itself with these.
    entry.main()


if __name__ == "__main__":
    main()
