"""A node whose store finds its disk full, or failing.

The store gets a real file system of a few megabytes, or a disk that reports errors.
Rules: the journal has room all the while, so it is the store that meets the end of the disk.
"""

import errno
import mmap
import os
import struct
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import aiohttp
import pytest

from falconq_cluster.common.errors import EXIT_DISK
from tests.cluster.support.clients import Http
from tests.cluster.support.harness import Cluster
from tests.cluster.support.processes import Node
from tests.cluster.support.waiting import until
from tests.deploy.tools import run, tool

BODY_BYTES = 300_000
LARGE = "size=512m"
WRITE = 2
"""Of chaos/shims/disk.c."""


async def publish_until_it_ends(node: Node, http: Http) -> list[str]:
    """Publish until the process is gone; the messages that it acknowledged."""
    acked: list[str] = []

    async def ended() -> bool:
        message = os.urandom(BODY_BYTES // 2).hex()
        try:
            answer = await http.call("POST", f"{node.url}/topic/t/publish", json={"message": message})
        except aiohttp.ClientError, OSError:
            return not node.is_running
        if answer.status == 200:
            acked.append(message)
        return False

    await until("the node has ended", ended)
    return acked


def fill(directory: Path) -> None:
    """Leave no byte in the file system, whatever the node removes of its own."""
    for log in directory.glob("*/*.log"):
        log.unlink()
    with (directory / "filler").open("wb", buffering=0) as file, suppress(OSError):
        while True:
            file.write(bytes(4096))


def last_words(node: Node) -> str:
    return next(line for line in reversed(node.log.read_text().splitlines()) if "process_ended" in line)


async def test_a_store_that_fills_its_disk_ends_the_node_with_a_sentence_and_comes_back_whole_with_more_room(
    make_cluster: Callable[..., Cluster], http: Http, mounted: Callable[[Path], None]
) -> None:
    cluster = make_cluster(count=1)
    (node,) = cluster.nodes.values()
    mounted(node.data / "store")
    cluster.start()
    await cluster.wait_ready()
    acked = await publish_until_it_ends(node, http)
    assert node.wait() == EXIT_DISK
    assert f"the disk of {node.store} is full" in last_words(node)
    assert "Traceback" not in node.log.read_text()
    assert len(acked) > 20

    # A start removes what can be made again. Where there is no room at all, it says the same.
    fill(node.data / "store")
    node.start()
    assert node.wait() == EXIT_DISK
    assert "is full" in node.log_tail()

    run("mount", "-o", f"remount,{LARGE}", node.data / "store")
    node.start()
    await cluster.wait_ready()
    stored = [message["message"] for message in await cluster.read_all(node, "t")]
    assert [message for message in stored if message in set(acked)] == acked
    assert (await http.call("POST", f"{node.url}/topic/t/publish", json={"message": "goes on"})).status == 200
    assert node.terminate() == 0


@pytest.fixture
def shim(tmp_path: Path) -> Path:
    """The disk that can be told to fail."""
    library = tmp_path / "disk.so"
    source = Path(__file__).parents[3] / "chaos/shims/disk.c"
    run(tool("gcc"), "-std=gnu23", "-shared", "-fPIC", "-O2", "-o", library, source, "-ldl")
    return library


async def test_a_store_that_can_not_be_written_ends_the_node_with_a_sentence_and_the_next_start_has_everything(
    make_cluster: Callable[..., Cluster], http: Http, shim: Path, tmp_path: Path
) -> None:
    cluster = make_cluster(count=1)
    (node,) = cluster.nodes.values()
    control = tmp_path / "control"
    control.write_bytes(bytes(64))
    node.preload = shim
    node.start(DISK_SHIM_CONTROL=str(control), DISK_SHIM_ROOT=str(node.data / "store"))
    await cluster.wait_ready()
    assert (await http.call("POST", f"{node.url}/topic/t/publish", json={"message": "before"})).status == 200
    with control.open("r+b") as file, mmap.mmap(file.fileno(), 64) as page:
        page[:] = struct.pack("<8q", WRITE, 100, 0, errno.EIO, 0, 0, 0, 0)
    acked = await publish_until_it_ends(node, http)
    assert node.wait() == EXIT_DISK
    assert os.strerror(errno.EIO) in last_words(node)
    assert str(node.store) in last_words(node)
    assert "Traceback" not in node.log.read_text()
    node.preload = None
    node.start()
    await cluster.wait_ready()
    stored = [message["message"] for message in await cluster.read_all(node, "t")]
    assert [message for message in stored if message in {"before", *acked}] == ["before", *acked]
