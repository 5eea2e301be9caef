"""The data directory's identity: its node id, its shard and random disk id (P4).

Rules:
- The identity is written once, durably, before anything else in the directory.
- A damaged file prevents the start.
"""

import random
import zlib

import msgspec

from falconq_cluster.common.errors import REPLACE_DATA, ConfigurationError, CorruptionError
from falconq_cluster.server.config.shards import FIRST_SHARD
from falconq_cluster.server.storage.files import FileSystem

FILE_NAME = "identity"
_FORMAT = 1


class DiskIdentity(msgspec.Struct, frozen=True):
    """The owner of a data directory, as its file says."""

    node_id: str
    disk_id: str
    format: int = _FORMAT
    shard: str | msgspec.UnsetType = msgspec.UNSET
    """The Raft group of the journal and the store beside it; unset for the first."""


def load_or_create_identity(
    files: FileSystem, data_dir: str, *, node_id: str, rng: random.Random, shard: str = FIRST_SHARD
) -> DiskIdentity:
    """The directory's identity, created at the first start.

    Raises: ConfigurationError when it belongs to another node or shard, CorruptionError when its file is damaged.
    """
    files.make_directory(data_dir)
    identity = read_identity(files, data_dir)
    if identity is None:
        identity = DiskIdentity(
            node_id, f"{rng.getrandbits(128):032x}", shard=msgspec.UNSET if shard == FIRST_SHARD else shard
        )
        body = msgspec.json.encode(identity)
        files.replace_file(f"{data_dir}/{FILE_NAME}", body + b"\n%08x\n" % zlib.crc32(body))
    if identity.node_id != node_id:
        message = (
            f"{data_dir} belongs to node {identity.node_id!r}, but this node is {node_id!r}: "
            f"start it with --node-id {identity.node_id} or give it another --data-dir"
        )
        raise ConfigurationError(message)
    found = FIRST_SHARD if identity.shard is msgspec.UNSET else identity.shard
    if found != shard:
        raise ConfigurationError(f"{data_dir} holds the shard {found!r}, not {shard!r}: give it another --data-dir")
    return identity


def read_identity(files: FileSystem, data_dir: str) -> DiskIdentity | None:
    """The directory's identity, None before the first start. Raises: CorruptionError."""
    path = f"{data_dir}/{FILE_NAME}"
    data = files.read_file(path)
    if data is None:
        return None
    body, _, checksum = data.rstrip(b"\n").rpartition(b"\n")
    if checksum != b"%08x" % zlib.crc32(body):
        raise CorruptionError(f"{path} is damaged at byte 0; {REPLACE_DATA}")
    return msgspec.json.decode(body, type=DiskIdentity)
