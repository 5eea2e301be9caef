"""Backup of a whole store to a file, and restore of the file as the start of a new cluster.

Rules:
- A file without its End frame, or with a wrong digest, is refused before anything is written.
- A restore needs an empty directory, and leaves the members out, so that the node forms a new cluster (P5).
- That cluster keeps the backup's version (P18), and its digest as the origin, but draws its own id: two restores make
  two clusters.
- A directory with an unfinished restore refuses to start.
- A new format gets a new magic.

    backup:  MAGIC | frame with Head | frames with Pairs, in key order | frame with End
    frame:   length u32, CRC-32 u32, both little-endian, MessagePack array that begins with its kind
"""

import struct
import zlib
from collections.abc import Callable, Generator, Iterator
from contextlib import suppress
from hashlib import blake2b
from typing import Protocol

import msgspec
from msgspec.structs import replace

from falconq_cluster.common.errors import ConfigurationError, CorruptionError
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.cluster_rows import ClusterRow, unformed
from falconq_cluster.server.machine.format.row_codec import decode_row, encode_row
from falconq_cluster.server.machine.format.shard_rows import DirectoryRow
from falconq_cluster.server.machine.legacy import batch_keys, converted_rows, is_legacy_meta
from falconq_cluster.server.machine.limits import MachineLimits
from falconq_cluster.server.machine.machine import Machine, read_meta
from falconq_cluster.server.machine.state.directory import Directory
from falconq_cluster.server.machine.versions import FIRST_VERSION, LATEST_VERSION, LEGACY_DATA_VERSION, require_readable
from falconq_cluster.server.raft.membership.disk_identity import FILE_NAME
from falconq_cluster.server.raft.replica import Replica
from falconq_cluster.server.raft.snapshots.freeze import FROZEN_FILE
from falconq_cluster.server.raft.snapshots.offline import FLOOR_FILE, RESTORE_FILE
from falconq_cluster.server.raft.snapshots.transfer import KEY_SPACE_END, add_to_digest
from falconq_cluster.server.storage.files import FileSystem
from falconq_cluster.server.storage.store import Change, Store, StoreClosedError, StoreSnapshot

MAGIC = b"falconq backup 1\n"
UNFINISHED_FILE = "restoring"
"""Exists during a restore: the directory's data is incomplete."""
TOKENS_FILE = "tokens-required"
"""Exists if the data's cluster requires tokens (node/disk/token_requirement.py). A restore brings it back."""
FRAME_BYTES = 64 * 1024
"""Bytes of pairs in one frame; encoding them takes a millisecond or two."""
FRAME_BYTES_MAX = 64 * 1024 * 1024
"""Above the size of a frame with the largest record batch: a longer frame is damaged."""
DIGEST_BYTES = 16

_OF_SHARDS = (keys.DIRECTORY, keys.DIRECTORY_COPY, keys.ARRIVAL, keys.FENCE)
_FRAME = struct.Struct("<II")
_ONLY_ON_DISK = (keys.BATCH, keys.DELAYED, keys.PLACED, keys.DEAD_LETTERED, keys.DEDUPE)
"""A machine is loaded without these kinds of pairs, which make up nearly all of a backup."""


class Head(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """The origin of the backup."""

    cluster_id: str
    node: str
    """The node that wrote the backup."""
    index: int
    term: int
    """Term of the last entry that it holds."""
    log_time_ms: int


class Pairs(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """A part of the store."""

    pairs: list[tuple[bytes, bytes]]


class End(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """Proves that the backup is complete."""

    pairs_count: int
    digest: bytes
    """blake2b-128 of the head and all pairs."""
    requires_tokens: bool = False
    """Whether the cluster required tokens. In the head, it would change the digest that earlier releases compute."""


class Checked(msgspec.Struct, frozen=True):
    """A complete backup, checked."""

    head: Head
    pairs_count: int
    digest: bytes
    version: int = FIRST_VERSION
    """The cluster version of its data."""
    requires_tokens: bool = False
    shard: str = ""
    """The shard that wrote it. It is empty in a cluster that never had shards, and unless the machine was loaded."""
    directory: Directory = msgspec.field(default_factory=Directory)
    """Its copy of the shards' directory."""


class Source(Protocol):
    """A file opened for reading."""

    def read(self, size: int, /) -> bytes: ...


_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[Head | Pairs | End] = msgspec.msgpack.Decoder(Head | Pairs | End)


def write_backup(
    snapshot: StoreSnapshot, *, node: str, cluster_id: str, requires_tokens: bool = False
) -> Generator[bytes]:
    """The backup of a frozen store, in parts that take a millisecond or two each; closes the snapshot at the end."""
    parts = _parts(snapshot, node=node, cluster_id=cluster_id, requires_tokens=requires_tokens)
    next(parts)  # A started generator closes the snapshot even if no part is read.
    return parts


def _parts(snapshot: StoreSnapshot, *, node: str, cluster_id: str, requires_tokens: bool) -> Generator[bytes]:
    try:
        yield b""
        yield from _backup(snapshot, node=node, cluster_id=cluster_id, requires_tokens=requires_tokens)
    except StoreClosedError:
        # A snapshot from the leader has replaced the store: the file has no End frame, so it is refused later.
        return
    finally:
        snapshot.close()


def _backup(snapshot: StoreSnapshot, *, node: str, cluster_id: str, requires_tokens: bool) -> Iterator[bytes]:
    meta = read_meta(snapshot)
    head = Head(cluster_id, node, meta.applied_index, meta.applied_term, meta.log_time_ms)
    digest = _digest_of(head)
    yield MAGIC + _framed(head)
    pairs: list[tuple[bytes, bytes]] = []
    count = size = 0
    for key, value in snapshot.scan(b"", KEY_SPACE_END):
        pairs.append((key, value))
        add_to_digest(digest, key, value)
        count += 1
        size += len(key) + len(value)
        if size >= FRAME_BYTES:
            yield _framed(Pairs(pairs))
            pairs, size = [], 0
    yield _framed(Pairs(pairs)) + _framed(End(count, digest.digest(), requires_tokens))


def check_backup(source: Source) -> Checked:
    """Checks only that the file is complete and undamaged, which works for any version. Raises: CorruptionError."""
    directory = Directory()
    for frame in _frames(source):
        if isinstance(frame, Checked):
            return replace(frame, directory=directory)
        _add_entries(directory, frame)
    raise CorruptionError("the backup has no end")


def read_directory(source: Source) -> Directory:
    """Returns a backup's copy of the shards' directory, and reads no further than that. Raises: CorruptionError."""
    directory = Directory()
    for frame in _frames(source):
        if isinstance(frame, Pairs):
            _add_entries(directory, frame)
            if frame.pairs and frame.pairs[-1][0][:1] > keys.DIRECTORY:
                break
    return directory


def _add_entries(directory: Directory, frame: Pairs) -> None:
    for key, value in frame.pairs:
        if key[:1] == keys.DIRECTORY:
            with suppress(CorruptionError):  # A later release may have other kinds of entries.
                directory.put(decode_row(value, DirectoryRow).entry)


def check_restorable(source: Source, reads_version: int = LATEST_VERSION) -> Checked:
    """Checks the whole backup, and loads the machine from it in memory as a restored node would.

    Raises: CorruptionError when it is incomplete, damaged or unreadable, ConfigurationError when only a later release
    reads it.
    """
    state, is_legacy = _StateRows(), False
    for frame in _frames(source):
        if isinstance(frame, Checked):
            checked = frame
            break
        for key, value in frame.pairs:
            is_legacy = is_legacy_meta(value) if key == keys.META else is_legacy
            if key[:1] not in _ONLY_ON_DISK or (is_legacy and key.startswith(keys.DEDUPE)):
                state.pairs[key] = value
    require_readable(checked.version, reads_version)
    try:
        if is_legacy:
            checked = replace(checked, version=LEGACY_DATA_VERSION)
            state.write(converted_rows(state))
        directory = Machine.load(state).state.directory
    except (LookupError, ValueError, struct.error) as error:
        raise CorruptionError(f"the backup has a row that does not fit the others: {error!r}") from error
    return replace(checked, shard=directory.copy.shard)


class _StateRows:
    """The pairs from which a machine is loaded, in memory. It implements `Reader`."""

    def __init__(self) -> None:
        self.pairs: dict[bytes, bytes] = {}

    def write(self, changes: list[Change]) -> None:
        self.pairs = {key: value for key, value in (self.pairs | dict(changes)).items() if value is not None}

    def get(self, key: bytes) -> bytes | None:
        return self.pairs.get(key)

    def scan_keys(self, start: bytes, stop: bytes, *, reverse: bool = False) -> Iterator[bytes]:
        return iter(sorted((key for key in self.pairs if start <= key < stop), reverse=reverse))

    def scan(self, start: bytes, stop: bytes, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        return ((key, self.pairs[key]) for key in self.scan_keys(start, stop, reverse=reverse))


def restore(
    files: FileSystem,
    data_dir: str,
    open_store: Callable[[str], Store],
    open_source: Callable[[], Source],
    *,
    reads_version: int = LATEST_VERSION,
    is_standalone: bool = False,
) -> Checked:
    """Restore a checked backup into an empty data directory; the node forms a new cluster with it when it starts.

    A standalone restore leaves out the directory of shards, so the node serves all topics and knows no other shard.
    That node starts frozen (freeze.py).

    Raises: CorruptionError when the backup is not whole, ConfigurationError when there is data already, or when only a
    later release reads those of the backup.
    """
    checked = check_restorable(open_source(), reads_version)
    if files.exists(f"{data_dir}/{FILE_NAME}"):
        message = (
            f"{data_dir} holds a node's data already; a backup is restored into an empty directory: stop all nodes, "
            f"move their data away, and try again"
        )
        raise ConfigurationError(message)
    files.make_directory(data_dir)
    files.replace_file(f"{data_dir}/{UNFINISHED_FILE}", b"")
    files.remove_tree(f"{data_dir}/store")
    replica = Replica(
        files=files,
        directory=f"{data_dir}/store",
        open_store=open_store,
        limits=MachineLimits(),
        reads_version=reads_version,
    )
    left_out = (keys.CLUSTER, *_OF_SHARDS) if is_standalone else (keys.CLUSTER,)
    try:
        store = replica.open_incoming(replica.incoming_path())
        for frame in _frames(open_source()):
            if isinstance(frame, Pairs):
                changes: list[Change] = [pair for pair in frame.pairs if pair[0][:1] not in left_out]
                store.write(changes)
        if is_legacy_meta(store.get(keys.META)):
            store.write(converted_rows(store))
            store.write(batch_keys(store))
        store.write([(keys.CLUSTER, encode_row(unformed(checked.version)))])
        store.flush()
        replica.switch_job()()
        replica.switched(store, replica.load(store))()
    finally:
        replica.close()
    files.replace_file(f"{data_dir}/{FLOOR_FILE}", str(checked.head.index).encode())
    files.replace_file(f"{data_dir}/{RESTORE_FILE}", checked.digest.hex().encode())
    if checked.requires_tokens:
        files.replace_file(f"{data_dir}/{TOKENS_FILE}", b"")
    if is_standalone:
        files.replace_file(f"{data_dir}/{FROZEN_FILE}", b"")
    else:
        files.remove_file(f"{data_dir}/{FROZEN_FILE}")  # An earlier restore into this directory may have left it.
    files.remove_file(f"{data_dir}/{UNFINISHED_FILE}")
    files.sync_directory(data_dir)
    return checked


def refuse_unfinished(files: FileSystem, data_dir: str) -> None:
    """Raises: ConfigurationError when a restore into the directory was not finished."""
    if files.exists(f"{data_dir}/{UNFINISHED_FILE}"):
        message = (
            f"a restore into {data_dir} was not finished: run 'falconq node restore' again, or empty the directory so "
            f"that the node copies all data from the others"
        )
        raise ConfigurationError(message)


def _digest_of(head: Head) -> blake2b:
    return blake2b(_encoder.encode(head), digest_size=DIGEST_BYTES)


def _framed(frame: Head | Pairs | End) -> bytes:
    data = _encoder.encode(frame)
    return _FRAME.pack(len(data), zlib.crc32(data)) + data


def _frames(source: Source) -> Iterator[Pairs | Checked]:
    """All frames of pairs, then the result of the check. Raises: CorruptionError."""
    if source.read(len(MAGIC)) != MAGIC:
        raise CorruptionError(f"this is no backup: it does not begin with {MAGIC.decode()!r}")
    position = len(MAGIC)
    head: Head | None = None
    digest, count, version = blake2b(digest_size=DIGEST_BYTES), 0, FIRST_VERSION
    while True:
        frame, size = _read_frame(source, position)
        position += size
        if isinstance(frame, Head) and head is None:
            head, digest = frame, _digest_of(frame)
        elif isinstance(frame, Pairs) and head is not None:
            for key, value in frame.pairs:
                add_to_digest(digest, key, value)
                if key == keys.CLUSTER:
                    version = decode_row(value, ClusterRow).version
            count += len(frame.pairs)
            yield frame
        elif isinstance(frame, End) and head is not None:
            if (frame.pairs_count, frame.digest) != (count, digest.digest()):
                raise CorruptionError("the backup does not match its checksum: parts are missing or changed")
            yield Checked(head, count, frame.digest, version, frame.requires_tokens)
            return
        else:
            raise CorruptionError(f"the backup has a part at byte {position - size} that does not belong there")


def _read_frame(source: Source, position: int) -> tuple[Head | Pairs | End, int]:
    """The frame at this byte, and its size. Raises: CorruptionError."""
    lengths = source.read(_FRAME.size)
    length, checksum = _FRAME.unpack(lengths) if len(lengths) == _FRAME.size else (0, 0)
    data = source.read(length) if 0 < length <= FRAME_BYTES_MAX else b""
    if not data or len(data) < length:
        raise CorruptionError(f"the backup breaks off at byte {position}: it was not written to its end")
    if zlib.crc32(data) != checksum:
        raise CorruptionError(f"the backup is damaged at byte {position}")
    try:
        return _decoder.decode(data), _FRAME.size + length
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise CorruptionError(f"the backup is damaged at byte {position}: {error}") from error
