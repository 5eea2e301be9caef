"""Runs each node as a kubelet would, and controls the faults of its disk and clock.

A node that exits is restarted with a back-off of one to ten seconds, unless it is held down. It inherits no `FALCONQ_`
variable, and it dies with the run.
"""

import asyncio
import os
import shutil
import struct
import subprocess
import sys
import time
from pathlib import Path

from chaos.cluster.namespaces import Sandbox

HTTP, RAFT, SHARD = 8080, 7000, 7001
SECRET = "not-a-secret-outside-of-a-run"  # noqa: S105
RESTART_SECONDS, RESTART_SECONDS_MAX = 1.0, 10.0
STABLE_SECONDS = 10.0
STOP_SECONDS = 10.0
CLOCK_POSITION = 48
"""The position of the clock's offset in the control file, after the disk's six numbers."""
HITS_POSITION = 56
METHODS = {"READ": 1, "WRITE": 2, "FSYNC": 4}
ONLY_STORE = 8
ROOT = Path(__file__).parents[2]


class Pod:
    """One supervised node."""

    def __init__(
        self, name: str, sandbox: Sandbox, peers: str, preload: list[Path], environment: dict[str, str]
    ) -> None:
        self.name = name
        self.sandbox = sandbox
        self.url = f"http://{sandbox.addresses[name]}:{HTTP}"
        self.disk = sandbox.directory / name
        self.data = self.disk / "data"
        self.durable = sandbox.directory / f"{name}.durable"
        self.io_log = sandbox.directory / f"{name}.io_log"
        self.control = sandbox.directory / f"{name}.control"
        self.log = sandbox.directory / f"{name}.log"
        self.is_held = False
        self.ended_count = 0
        self._peers = peers
        self._preload = preload
        self._environment = environment
        self.process: subprocess.Popen[bytes] | None = None
        self._started = 0.0
        self._is_booted = False
        self.disk.mkdir(exist_ok=True)
        self.set_disk()
        self.set_clock(0)
        self._control("<q", HITS_POSITION, 0)

    def set_disk(
        self, methods: int = 0, percent: int = 0, delay_us: int = 0, errno: int = 0, mistakes: int = 0, length: int = 0
    ) -> None:
        """Sets the disk's faults, as `chaos/shims/disk.c` describes them. Without arguments, it ends them."""
        self._control("<6q", 0, methods, percent, delay_us, errno, mistakes, length)

    @property
    def disk_hit_count(self) -> int:
        """The number of calls that the disk's faults have hit."""
        return int(struct.unpack_from("<q", self.control.read_bytes(), HITS_POSITION)[0])

    def set_clock(self, seconds: float) -> None:
        """Sets how far the node's wall clock is ahead."""
        self._control("<q", CLOCK_POSITION, int(seconds * 1e9))

    def _control(self, form: str, position: int, *numbers: int) -> None:
        descriptor = os.open(self.control, os.O_RDWR | os.O_CREAT, 0o600)
        try:
            os.pwrite(descriptor, struct.pack(form, *numbers), position)
        finally:
            os.close(descriptor)

    @property
    def is_running(self) -> bool:
        return self.process is not None and self.process.poll() is None

    def start(self) -> None:
        environment = {name: value for name, value in os.environ.items() if not name.startswith("FALCONQ_")}
        environment |= {"FALCONQ_CLUSTER_SECRET": SECRET, "PYTHONPATH": _path(), **self._environment}
        preload = ":".join(str(path) for path in self._preload)
        shim = [
            "env", f"LD_PRELOAD={preload}", f"DISK_SHIM_CONTROL={self.control}", f"DISK_SHIM_ROOT={self.data}",
            f"IO_LOG_ROOT={self.disk}", f"IO_LOG_FILE={self.io_log}",
        ]  # fmt: skip
        address = self.sandbox.addresses[self.name]
        serve = ["serve", "--node-id", self.name, "--data-dir", str(self.data), "--peers", self._peers, "--insecure"]
        serve += ["--http-address", f"{address}:{HTTP}", "--raft-address", f"{address}:{RAFT}"]
        inside = ["ip", "netns", "exec", self.sandbox.namespace(self.name), "setpriv", "--pdeathsig", "KILL"]
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(
                [*inside, *shim, sys.executable, "-m", "falconq_cluster", *serve],
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )
        group = self.sandbox.cgroup(self.name)
        if group is not None:
            (group / "cgroup.procs").write_text(str(self.process.pid))
        self._started = time.monotonic()

    def kill(self) -> None:
        if self.process is not None:
            self.process.kill()
            self.process.wait(20)

    def stop(self, grace_seconds: float = STOP_SECONDS) -> None:
        """Sends SIGTERM, and SIGKILL after the grace period."""
        if self.process is not None:
            self.process.terminate()
            try:
                self.process.wait(grace_seconds)
            except subprocess.TimeoutExpired:
                self.kill()

    def wipe(self) -> None:
        """Deletes the node's data."""
        shutil.rmtree(self.data, ignore_errors=True)
        shutil.rmtree(self.durable, ignore_errors=True)
        self.io_log.unlink(missing_ok=True)

    def boot(self) -> None:
        """Releases a node that is held down, and has it started without back-off."""
        self.is_held = False
        self._is_booted = True

    async def supervise(self) -> None:
        """Starts the node, and restarts it whenever it exits."""
        pause = RESTART_SECONDS
        self.start()
        while True:
            await asyncio.sleep(0.1)
            if self.is_running:
                self._is_booted = False
                continue
            self.ended_count += 1
            is_stable = time.monotonic() - self._started > STABLE_SECONDS
            pause = RESTART_SECONDS if is_stable else min(pause * 2, RESTART_SECONDS_MAX)
            end = time.monotonic() + pause
            while self.is_held or (time.monotonic() < end and not self._is_booted):
                await asyncio.sleep(0.05)
            if self._is_booted:
                pause = RESTART_SECONDS
            self.start()


def _path() -> str:
    """Returns the nodes' PYTHONPATH. Tests put a deliberately broken build in front with CHAOS_NODE_PATH."""
    changed = os.environ.get("CHAOS_NODE_PATH")
    return f"{changed}:{ROOT}" if changed else str(ROOT)


def environment_of(source: Path) -> dict[str, str]:
    """Returns the variables of a process that runs the product from this directory, and not from the current one."""
    return {"PYTHONPATH": str(source), "PYTHONSAFEPATH": "1"}


def build_shim(directory: Path, name: str) -> Path:
    """Compiles a library of `chaos/shims` into the directory, and returns its path."""
    built = directory / f"{name}.so"
    source = Path(__file__).parents[1] / "shims" / f"{name}.c"
    options = ("-std=gnu23", "-O1", "-Wall", "-shared", "-fPIC")
    subprocess.run(["gcc", *options, "-o", built, source, "-ldl"], check=True)  # noqa: S607
    return built
