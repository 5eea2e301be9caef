"""Creates a run's network namespaces, cgroups and mounts, and makes sure that they are removed.

Their names derive from the run's directory, which is created first. A guardian process, in a session of its own, waits
for the end of a pipe that only the run holds, so it cleans up even after `kill -9`. If the guardian dies too, the next
run cleans up. Only processes in the run's own namespaces are killed.
"""

import ctypes
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

import psutil

PREFIX = "falconq-chaos-"
SUBNET = "10.77.0"
CLIENT = "client"
SWITCH = "switch"
CGROUP = Path("/sys/fs/cgroup/cpu")
NEW_NETWORK = 0x40000000
OWNER = "owner"
SMALL_DISK_BYTES = 512 << 20
NAMESPACES = Path("/run/netns")


def command(*words: str, is_checked: bool = True, given: str | None = None) -> str:
    """Runs a command and returns its output. Raises: RuntimeError if it fails and `is_checked` is set."""
    done = subprocess.run(words, input=given, capture_output=True, text=True, check=False, timeout=30)
    if is_checked and done.returncode != 0:
        raise RuntimeError(f"{' '.join(words)}: {done.stderr.strip()}")
    return done.stdout


class Sandbox:
    """The network namespaces of the nodes, of the clients, and of the switch between them."""

    def __init__(self, nodes: list[str], relays: Sequence[str] = ()) -> None:
        """`relays` are the members of a second shard, which has no topics."""
        clean_all()
        self.directory = Path(tempfile.mkdtemp(prefix=PREFIX))
        self.run = self.directory.name.removeprefix(PREFIX)
        self.nodes = nodes
        self.relays = relays
        self.addresses = {name: f"{SUBNET}.{number + 1}" for number, name in enumerate([*nodes, *relays, CLIENT])}
        (self.directory / OWNER).write_text(str(os.getpid()))
        self._guard, self._pipe = _start_guardian(self.directory)
        self._make()

    def namespace(self, name: str) -> str:
        return f"fqc-{self.run}-{name}"

    def cgroup(self, name: str) -> Path | None:
        path = CGROUP / f"fqc-{self.run}-{name}"
        return path if path.is_dir() else None

    def inside(self, name: str, *words: str, given: str | None = None) -> str:
        """Runs a command in a node's namespace. `given` is its standard input."""
        return command("ip", "netns", "exec", self.namespace(name), *words, given=given)

    def mount_small_disk(self, directory: Path, size_bytes: int) -> None:
        """Mounts a file system that is small enough to be filled."""
        image = directory.with_suffix(".img")
        with image.open("wb") as file:
            file.truncate(size_bytes)
        command("mkfs.ext4", "-q", "-m", "0", str(image))
        command("mount", "-o", "loop", str(image), str(directory))

    def enter(self) -> None:
        """Moves this thread, and the threads that it starts later, into the clients' namespace."""
        libc = ctypes.CDLL(None, use_errno=True)
        descriptor = os.open(NAMESPACES / self.namespace(CLIENT), os.O_RDONLY)
        try:
            if libc.setns(descriptor, NEW_NETWORK) != 0:
                raise OSError(ctypes.get_errno(), "setns")
        finally:
            os.close(descriptor)

    def close(self) -> None:
        """Has the guardian remove everything, and waits for it."""
        os.close(self._pipe)
        self._guard.wait(60)

    def _make(self) -> None:
        switch = self.namespace(SWITCH)
        command("ip", "netns", "add", switch)
        command("ip", "-n", switch, "link", "add", "br0", "type", "bridge")
        command("ip", "-n", switch, "link", "set", "br0", "up")
        for number, (name, address) in enumerate(self.addresses.items()):
            space = self.namespace(name)
            command("ip", "netns", "add", space)
            command(
                "ip", "-n", switch, "link", "add", f"v{number}", "type", "veth", "peer", "name", "eth0", "netns", space
            )  # fmt: skip
            command("ip", "-n", switch, "link", "set", f"v{number}", "master", "br0", "up")
            command("ip", "-n", space, "link", "set", "lo", "up")
            command("ip", "-n", space, "addr", "add", f"{address}/24", "dev", "eth0")
            command("ip", "-n", space, "link", "set", "eth0", "up")
            loose = "for f in /proc/sys/net/ipv4/conf/*/rp_filter; do echo 0 > $f; done"
            self.inside(name, "sh", "-c", loose)
            try:
                (CGROUP / f"fqc-{self.run}-{name}").mkdir()
            except OSError:  # Without cgroups, stress processes run beside the node instead of in its group.
                continue


def _start_guardian(directory: Path) -> tuple[subprocess.Popen[bytes], int]:
    ours, theirs = os.pipe()
    guard = subprocess.Popen(
        [sys.executable, "-m", "chaos.cluster.namespaces", str(directory)],
        stdin=ours,
        start_new_session=True,
        cwd=Path(__file__).parents[2],
    )
    os.close(ours)
    os.set_inheritable(theirs, False)
    return guard, theirs


def clean(directory: Path) -> None:
    """Removes what the run with this directory created. It is safe to repeat."""
    run = directory.name.removeprefix(PREFIX)
    listed = command("ip", "netns", "list", is_checked=False).split()
    names = [name for name in listed if name.startswith(f"fqc-{run}-")]
    for name in names:
        for pid in command("ip", "netns", "pids", name, is_checked=False).split():
            if not name.endswith(f"-{CLIENT}") or pid != (directory / OWNER).read_text():
                try:
                    os.kill(int(pid), signal.SIGKILL)
                except ProcessLookupError:
                    continue
    for name in names:
        command("ip", "netns", "del", name, is_checked=False)
    for group in CGROUP.glob(f"fqc-{run}-*"):
        for pid in (group / "cgroup.procs").read_text().split():
            (CGROUP / "cgroup.procs").write_text(pid)
        group.rmdir()
    mounted = [each.mountpoint for each in psutil.disk_partitions(all=True)]
    for path in mounted:
        if path.startswith(f"{directory}/"):
            command("umount", "--lazy", path, is_checked=False)
    shutil.rmtree(directory, ignore_errors=True)


def clean_all() -> None:
    """Removes the remains of runs whose process has ended."""
    for directory in Path(tempfile.gettempdir()).glob(f"{PREFIX}*"):
        owner = directory / OWNER
        pid = owner.read_text() if owner.exists() else ""
        if not pid or not psutil.pid_exists(int(pid)):
            clean(directory)


def main() -> None:
    """Runs the guardian, which waits until the run has ended and then cleans up."""
    sys.stdin.buffer.read()
    clean(Path(sys.argv[1]))


if __name__ == "__main__":
    main()
