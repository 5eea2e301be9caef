"""Opens the stored data of earlier versions as a replica."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.limits import MachineLimits
from falconq_cluster.server.raft.replica import Replica
from falconq_cluster.server.raft.snapshots.transfer import KEY_SPACE_END
from falconq_cluster.server.storage.files import RealFileSystem
from falconq_cluster.server.storage.leveldb import LevelStore
from falconq_cluster.server.storage.store import Reader


@contextmanager
def replica_of(data: Path) -> Iterator[Replica]:
    directory = str(data / "store")
    replica = Replica(files=RealFileSystem(), directory=directory, open_store=LevelStore.open, limits=MachineLimits())
    yield replica
    replica.close()


def pairs_of(reader: Reader) -> list[tuple[bytes, bytes]]:
    return [pair for pair in reader.scan(b"", KEY_SPACE_END) if pair[0] != keys.CLUSTER]
