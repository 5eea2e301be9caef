"""The doors of files: journals, snapshots, backups."""

import io
import struct
import zlib
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import msgspec

from falconq_cluster.common.errors import CorruptionError, FalconQError
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.cluster_rows import unformed
from falconq_cluster.server.machine.format.row_codec import encode_row
from falconq_cluster.server.raft.frames import FrameError, SnapshotChunk, decode_frame, encode_frame
from falconq_cluster.server.raft.snapshots.backup import MAGIC, End, Head, Pairs, _digest_of, _framed, check_backup
from falconq_cluster.server.raft.snapshots.transfer import add_to_digest
from tests.fuzz.bytes.mutations import Mutator
from tests.fuzz.bytes.opened import Opened
from tests.unit.server.raft.journal_rig import DIRECTORY, open_journal, sync
from tests.unit.server.raft.memory_files import MemoryFileSystem
from tests.unit.server.raft.snapshot_pair import Pair, contents

LENGTHS = (b"\xff\xff\xff\xff", b"\x00\x00\x00\x00", b"\xdd\xff\xff\xff\xff", b"\xc6\xff\xff\xff\xff", b"\x91" * 2000)


@asynccontextmanager
async def journals() -> AsyncIterator[Opened]:
    """A journal of two segments, with a truncation in it."""
    files = MemoryFileSystem()
    journal = open_journal(files)
    written: set[tuple[bytes, int, int]] = set()
    for index in (*range(1, 13), *range(11, 14)):
        if index == 11 and len(written) == 12:
            journal.deleteEntriesFrom(10)
        entry = (b"%02d" % len(written) + bytes(600), index, 3)
        written.add(entry)
        journal.add(*entry)
        sync(journal)
    names = [f"{DIRECTORY}/{name}" for name in files.list_directory(DIRECTORY)]
    whole = {name: (files.read_file(name) or b"").rstrip(b"\0") for name in names}

    async def try_one(mutator: Mutator) -> None:
        name = names[mutator.below(len(names))]
        damaged = MemoryFileSystem()
        damaged.make_directory(DIRECTORY)
        for path, data in (whole | {name: mutator.damaged(whole[name])}).items():
            damaged.replace_file(path, data)
        try:
            found = open_journal(damaged)
        except CorruptionError as error:
            if " at byte " in str(error):
                return
            raise
        assert set(found[:]) <= written, "an entry that nobody wrote"

    yield Opened(tuple(whole.values()), LENGTHS, try_one)


@asynccontextmanager
async def snapshots() -> AsyncIterator[Opened]:
    """The chunks of a small store, of which one is damaged."""
    store = {b"k%d" % number: b"v" * 20 * number for number in range(6)}
    pair = Pair(store, chunk_bytes=150)
    pair.start()
    pair.serve()
    chunks = [encode_frame(frame) for frame in pair.answers]
    pair.answers.clear()

    async def try_one(mutator: Mutator) -> None:
        at = mutator.below(len(chunks))
        pair.puller.give_up()
        pair.start()
        pull = pair.pull
        for data in [*chunks[:at], mutator.damaged(chunks[at]), *chunks[at + 1 :]]:
            try:
                frame = decode_frame(data)
            except FrameError:
                break
            if isinstance(frame, SnapshotChunk):
                pair.puller.chunk_received("n1", msgspec.structs.replace(frame, transfer_id=pull.transfer_id))
        pair.work()
        if pull.is_whole:
            assert contents(pull.store.store) == store, "a store that nobody sent"
        pair.asked.clear()
        pair.wholes.clear()

    yield Opened(chunks, LENGTHS, try_one)


@asynccontextmanager
async def backups() -> AsyncIterator[Opened]:
    """A small backup; half of the damage is behind right checksums."""
    pairs = [(keys.CLUSTER, encode_row(unformed(1))), *((b"k%d" % number, b"v" * number) for number in range(20))]
    head = Head("c", "n1", 9, 2, 5)
    digest = _digest_of(head)
    for key, value in pairs:
        add_to_digest(digest, key, value)
    parts = [_framed(head), _framed(Pairs(pairs[:9])), _framed(Pairs(pairs[9:])), _framed(End(21, digest.digest()))]
    whole = MAGIC + b"".join(parts)

    async def try_one(mutator: Mutator) -> None:
        if mutator.below(2):
            data = mutator.damaged(whole)
        else:
            at = mutator.below(len(parts))
            content = mutator.damaged(parts[at][8:])
            framed = struct.pack("<II", len(content), zlib.crc32(content)) + content
            data = MAGIC + b"".join([*parts[:at], framed, *parts[at + 1 :]])
        try:
            checked = check_backup(io.BytesIO(data))
        except CorruptionError, FalconQError:
            return
        assert (checked.head, checked.digest) == (head, digest.digest()), "another backup"

    yield Opened([whole], LENGTHS, try_one)
