"""Runs a node whose moves stop at a chosen step, so that a test can kill a leader exactly there.

The first argument is a directory. If the file `STEP` exists in it, the first move that reaches this step renames it
to `STEP.reached`, and waits until that is removed.
"""

import asyncio
import sys
from contextlib import asynccontextmanager, suppress
from pathlib import Path

from falconq_cluster.cli import entry
from falconq_cluster.server.machine.commands.imports import FinishImport
from falconq_cluster.server.shards.moves.target import Importer
from falconq_cluster.server.shards.transport.calls import EndMove, Fence
from falconq_cluster.server.shards.transport.peers import Peers

STEPS = ("copy", "before-fence", "after-fence", "finish", "before-switch", "after-switch")
REACHED_S = 60


def wrapper(directory: Path) -> list[str]:
    """Returns the value for `Node.wrapper`."""
    return [sys.executable, "-P", __file__, str(directory)]


def restart_with_held_moves(cluster):
    for node in (node for shard in cluster for node in shard.nodes.values()):
        node.kill()
        node.wrapper = wrapper(cluster.directory)
        node.start()


@asynccontextmanager
async def held_move(cluster, family, target, step):
    reached = cluster.directory / f"{step}.reached"

    (cluster.directory / step).touch()
    await cluster.run("shard", "move", family, target, "--no-wait")
    async with asyncio.timeout(REACHED_S):
        while not reached.exists():  # noqa: ASYNC110 (another process makes the file)
            await asyncio.sleep(0.01)
    yield
    reached.unlink()


def main() -> None:
    directory = Path(sys.argv[1])
    call, store = Peers.call, Importer._store

    async def hold(step):
        with suppress(FileNotFoundError):
            reached = (directory / step).rename(directory / f"{step}.reached")
            while reached.exists():  # noqa: ASYNC110 (another process removes the file)
                await asyncio.sleep(0.01)

    async def held_call(self, shard, request, *rest, **options):
        is_switch = isinstance(request, EndMove) and request.is_complete
        name = "fence" if isinstance(request, Fence) else "switch" if is_switch else "other"
        await hold(f"before-{name}")
        result = await call(self, shard, request, *rest, **options)
        await hold(f"after-{name}")
        return result

    async def held_store(self, operation):
        if isinstance(operation, FinishImport):
            await hold("finish")
        await store(self, operation)
        await hold("copy")

    Peers.call, Importer._store = held_call, held_store
    sys.argv[1:] = sys.argv[sys.argv.index("serve") :]
    entry.main()


if __name__ == "__main__":
    main()
