"""Converts data from before 0.1.0 at the first start, unless other members still run such a build."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from random import SystemRandom
from typing import cast

import structlog

from falconq_cluster import __version__
from falconq_cluster.common.errors import ConfigurationError
from falconq_cluster.server.machine.versions import LATEST_VERSION
from falconq_cluster.server.node.node import NodeSettings
from falconq_cluster.server.raft.frames import Hello
from falconq_cluster.server.raft.membership.disk_identity import load_or_create_identity
from falconq_cluster.server.raft.membership.versions import too_old
from falconq_cluster.server.raft.ports import PeerEvents
from falconq_cluster.server.raft.snapshots.legacy import convert
from falconq_cluster.server.raft.transport.transport import PeerTransport
from falconq_cluster.server.storage.files import RealFileSystem
from falconq_cluster.server.storage.store import Store

log = structlog.get_logger(__name__)

GREETING_TIMEOUT_S = 1.5
"""How long to wait for other members to connect. A running member tries to connect at least once a second."""

MakeTransport = Callable[[Callable[[], PeerEvents], Callable[[], Hello], Callable[[Hello], str | None]], PeerTransport]


async def convert_at_start(node: NodeSettings, open_store: Callable[[str], Store], make: MakeTransport) -> None:
    """Converts the data. Raises ConfigurationError, before anything is changed, if a member runs the old build."""
    files = RealFileSystem()
    # This refuses the directory of another node.
    load_or_create_identity(files, node.data_dir, node_id=node.node_id, rng=SystemRandom(), shard=node.shard)
    if len(node.members) > 1:
        for hello in await _greet(make, node.node_id, len(node.members) - 1):
            if remedy := too_old(hello):
                raise ConfigurationError(remedy)
    count = convert(files, node.data_dir, open_store, node_id=node.node_id, members=node.members)
    log.info("legacy_data_converted", entries=count)


async def _greet(make_transport: MakeTransport, node_id: str, others_count: int) -> list[Hello]:
    """Listens briefly, and returns the handshake messages of the running members. It then refuses their connections."""
    heard: dict[str, Hello] = {}
    all_heard = asyncio.Event()

    def check_hello(hello: Hello) -> str:
        heard[hello.node] = hello
        if len(heard) == others_count:
            all_heard.set()
        return too_old(hello) or f"{node_id} is about to convert its data"

    own = Hello(node_id, "", "", True, "", {}, 0, 0, reads_version=LATEST_VERSION, release=__version__)
    transport = make_transport(lambda: cast(PeerEvents, _NoEvents()), lambda: own, check_hello)
    await transport.start()
    try:
        with suppress(TimeoutError):
            await asyncio.wait_for(all_heard.wait(), GREETING_TIMEOUT_S)
    finally:
        await transport.stop()
    return list(heard.values())


class _NoEvents:
    """A refusal is the only event of a transport that accepts no connection."""

    def peer_refused(self, peer: str, reason: str) -> None:
        pass
