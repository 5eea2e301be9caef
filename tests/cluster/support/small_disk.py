"""A real node whose disk has as much free space as the test says."""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from falconq_cluster.client import Client
from falconq_cluster.client.errors import DiskLow
from falconq_cluster.client.reserve import use_reserve
from tests.cluster.support.processes import Node, free_ports
from tests.cluster.support.waiting import DEADLINE_SECONDS, wait_for

MIB = 1 << 20
PLENTY, LOW, FULL = 50_000 * MIB, 900 * MIB, 100 * MIB
"""`LOW` is below `disk_low_bytes`, and `FULL` is also below the reserve."""
SHIM = """
import os, pathlib

def statvfs(path):
    free = int(pathlib.Path(__file__).with_name("free").read_text())
    return os.statvfs_result((1, 1, 100 << 30, free, free, 0, 0, 0, 0, 255))

os.statvfs = statvfs
"""


class SmallDiskNode:
    def __init__(self, directory: Path, token: str) -> None:
        self.node = Node("n1", directory, free_ports(1)[0], 0, settings={"admin_token": token})
        self.url = self.node.url
        self.client = Client(self.url, token=token, timeout_s=DEADLINE_SECONDS)
        self._shim = directory / "shim"
        self._shim.mkdir()
        (self._shim / "sitecustomize.py").write_text(SHIM)
        self._write(PLENTY)

    def _write(self, free: int) -> None:
        (self._shim / "next").write_text(str(free))
        (self._shim / "next").replace(self._shim / "free")

    def set_free(self, free: int) -> None:
        """Returns once the node acts on it."""
        self._write(free)
        wait_for("the node refuses new work only if it is low", lambda: self._takes_a_message() == (free == PLENTY))
        if free == FULL:
            with use_reserve():
                wait_for("the node refuses accepted work", lambda: not self._takes_a_message())

    def _takes_a_message(self) -> bool:
        with suppress(DiskLow):
            return bool(self.client.within(4).publish("probe", 0))  # This is less than the refusal's `Retry-After`.
        return False

    def restore(self) -> None:
        """Makes the node run, with plenty of space."""
        if not self.node.is_running:
            self.node.start(PYTHONPATH=str(self._shim))
            self.client.topics(fresh=True)
        self.set_free(PLENTY)


@contextmanager
def small_disk_node(directory: Path, token: str) -> Iterator[SmallDiskNode]:
    node = SmallDiskNode(directory, token)
    try:
        node.restore()
        yield node
    finally:
        node.client.close()
        node.node.kill()
