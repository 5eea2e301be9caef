"""One node as an operating system process.

A process never outlives the tests: it gets SIGKILL when they die. Ports lie below the ephemeral range, so that a
restarted node finds its ports free. Settings are passed as environment variables, and none is inherited.
"""

import fcntl
import itertools
import os
import random
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path

from falconq_cluster.server.raft.replica import POINTER
from tests.cluster.support.fork_server import SERVE, ForkedNode
from tests.deploy.tools import tool

SECRET = "not-a-secret-outside-of-these-tests"
LIKE_MACOS = Path(__file__).with_name("like_macos")
"""With this folder on its PYTHONPATH, a process lacks what only Linux has."""
STOP_SECONDS = 60.0
LOG_TAIL_BYTES = 6000
PORTS = range(15_000, 32_000)
RESERVED_MAX = 500
"""A process reserves only its latest ports, so that long runs leave some for others."""


def _own_ports() -> Iterator[int]:
    """Returns this pytest worker's ports, shuffled, so that one that a node has not bound yet is not reused soon."""
    size = len(PORTS) // int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1"))
    first = size * int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw")) % len(PORTS)
    own = PORTS[first : first + size]
    return itertools.cycle(random.SystemRandom().sample(own, len(own)))


_ports = _own_ports()
_reserved: deque[int] = deque()


@cache
def _reservations() -> int:
    """Returns the descriptor of a file that all test runs of this user share. A locked byte reserves its port."""
    return os.open(Path(tempfile.gettempdir(), f"falconq-test-ports-{os.getuid()}"), os.O_CREAT | os.O_RDWR, 0o600)


def _reserve(port: int) -> None:
    """Keeps other test runs from taking the port while its node is down. Raises OSError if one of them has it."""
    fcntl.lockf(_reservations(), fcntl.LOCK_EX | fcntl.LOCK_NB, 1, port)
    _reserved.append(port)
    if len(_reserved) > RESERVED_MAX:
        fcntl.lockf(_reservations(), fcntl.LOCK_UN, 1, _reserved.popleft())


def free_ports(count: int, *, taken: Iterable[int] = ()) -> list[int]:
    """Returns ports that are free now and lie outside the ephemeral range."""
    found: list[int] = []
    while len(found) < count:
        port = next(_ports)
        if port in found or port in taken:
            continue
        with socket.socket() as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                probe.bind(("127.0.0.1", port))
                _reserve(port)
            except OSError:
                continue
        found.append(port)
    return found


def node_environment(settings: Mapping[str, object]) -> dict[str, str]:
    """Returns this process's environment, with its FalconQ settings replaced by these."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith("FALCONQ_")}
    environment["FALCONQ_CLUSTER_SECRET"] = SECRET
    environment.update({f"FALCONQ_{name.upper()}": str(value) for name, value in settings.items()})
    return environment


@dataclass(slots=True)
class Node:
    """One member: where it listens, where its data is, and its process while it runs."""

    name: str
    directory: Path
    http_port: int
    raft_port: int
    peers: dict[str, int] = field(default_factory=dict)
    """The port on which this node reaches each member. It is empty for a standalone node."""
    settings: dict[str, object] = field(default_factory=dict)
    wrapper: list[str] = field(default_factory=list)
    """A command that the node runs under, for example strace."""
    preload: Path | None = None
    process: subprocess.Popen[bytes] | None = None
    is_paused: bool = False

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.http_port}"

    @property
    def data(self) -> Path:
        return self.directory / self.name

    @property
    def log(self) -> Path:
        return self.directory / f"{self.name}.log"

    @property
    def hang_file(self) -> Path:
        """While it exists, every sync of this node hangs (with the shim preloaded)."""
        return self.directory / f"{self.name}.hang"

    @property
    def is_running(self) -> bool:
        return self.process is not None and self.process.poll() is None

    @property
    def store(self) -> Path:
        """The directory of the LevelDB that is in use."""
        pointer = self.data / "store" / POINTER
        return pointer.with_name(pointer.read_text() if pointer.exists() else "0")

    def store_bytes(self) -> int:
        """Returns the size of LevelDB's files."""
        total = 0
        for file in self.store.iterdir():
            with suppress(FileNotFoundError):  # A compaction has just removed it.
                total += file.stat().st_size
        return total

    def command(self) -> list[str]:
        arguments = ["serve", "--node-id", self.name, "--data-dir", str(self.data)]
        arguments += ["--http-address", f"127.0.0.1:{self.http_port}"]
        if self.peers:
            arguments += ["--raft-address", f"127.0.0.1:{self.raft_port}"]
            arguments += ["--peers", ",".join(f"{name}=127.0.0.1:{port}" for name, port in self.peers.items())]
        return [*self.wrapper, sys.executable, "-m", "falconq_cluster", *arguments]

    def start(self, **environment: str) -> None:
        """Starts the process, with its output going to the node's log."""
        assert not self.is_running, f"{self.name} runs already"
        full = node_environment(self.settings)
        if self.preload is not None:
            full |= {"LD_PRELOAD": str(self.preload), "SYNC_SHIM_HANG": str(self.hang_file)}
        full |= environment
        command = self.command()
        with self.log.open("ab") as log:
            if command[: len(SERVE)] == SERVE and environment.keys() <= {"SYNC_SHIM_KILL_AT"}:
                self.process = ForkedNode(self.name, command, full, self.log)
            else:
                dies_with_us = [tool("setpriv"), "--pdeathsig", "KILL"]
                self.process = subprocess.Popen(
                    [*dies_with_us, *command], env=full, stdin=subprocess.DEVNULL, stdout=log, stderr=log
                )
        self.is_paused = False

    def send(self, number: signal.Signals) -> None:
        assert self.process is not None
        self.process.send_signal(number)

    def kill(self) -> None:
        """Sends SIGKILL, and waits until the process has exited."""
        if self.process is None:
            return
        self.process.kill()
        self.process.wait(STOP_SECONDS)
        self.is_paused = False

    def terminate(self) -> int:
        """Sends SIGTERM, and returns the exit code."""
        self.send(signal.SIGTERM)
        return self.wait()

    def wait(self) -> int:
        assert self.process is not None
        return self.process.wait(STOP_SECONDS)

    def pause(self) -> None:
        self.send(signal.SIGSTOP)
        self.is_paused = True

    def has_stopped(self) -> bool:
        """Tells whether every thread has obeyed `pause`. Until then, a compaction may still delete files."""
        assert self.process is not None
        for thread in Path(f"/proc/{self.process.pid}/task").glob("*/stat"):
            with suppress(FileNotFoundError, ProcessLookupError):  # The thread has just ended.
                if thread.read_text().rpartition(") ")[2][0] not in "TtZ":
                    return False
        return True

    def resume(self) -> None:
        self.send(signal.SIGCONT)
        self.is_paused = False

    def wipe(self) -> None:
        """Deletes the node's data, as if its disk were lost."""
        assert not self.is_running
        shutil.rmtree(self.data, ignore_errors=True)

    def log_tail(self) -> str:
        if not self.log.exists():
            return "(never started)"
        return self.log.read_bytes()[-LOG_TAIL_BYTES:].decode(errors="replace")
