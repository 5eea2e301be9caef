"""The rolling hash over everything that a replica has written, by which the members notice a difference (P18).

Release 0.2.0 can hash the same data in two ways. When a message is edited, it reads the bitmaps of the topic's
consumers in an order that a restart changes, and the entry then writes the same rows in another order. No node can tell
which order another one uses. So a node at cluster version 8 stops comparing hashes once it has applied such an edit, or
has loaded a topic on which one is possible. The entry that raises the version to 9 starts the hash again from the
stored positions, which makes equal replicas agree and still exposes one whose topics or consumers differ.
"""

import struct
from hashlib import blake2b
from zlib import crc32

from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.transaction import Transaction
from falconq_cluster.server.machine.versions import CHECKSUM_VERSION
from falconq_cluster.server.storage.store import Reader

DIGEST_BYTES = 16

_HASHED_BYTES_MAX = 1024
"""A value larger than this enters the hash only as its CRC-32, which is four times as fast.

A checksum is enough, because the hash has to detect bugs and not deliberate collisions.
"""
_HEAD = struct.Struct("<QQQ")
_LENGTHS = struct.Struct("<II")


def hash_of_entry(previous: bytes, tx: Transaction) -> bytes:
    """Returns the hash over the previous one and the entry's index, times, keys and values."""
    parts = [previous, _HEAD.pack(tx.index, tx.log_time_ms, tx.elapsed_ms)]
    has_checksums = tx.state.cluster.version >= CHECKSUM_VERSION
    pack = _LENGTHS.pack
    for key, value in tx.changes:
        # Lengths of values are stored plus one, so a deletion differs from an empty value.
        if value is None:
            parts += (pack(len(key), 0), key)
        elif (size := len(value)) > _HASHED_BYTES_MAX and has_checksums:
            parts += (pack(len(key), size + 1), key, crc32(value).to_bytes(4))
        else:
            parts += (pack(len(key), size + 1), key, value)
    return blake2b(b"".join(parts), digest_size=DIGEST_BYTES).digest()


def hash_of_positions(reader: Reader) -> bytes:
    """Returns the hash of all stored tokens, homes, topics, partitions, consumers and cursors."""
    hashed = blake2b(digest_size=DIGEST_BYTES)
    for key, value in reader.scan(keys.TOKEN, keys.prefix_end(keys.CURSOR)):
        hashed.update(_LENGTHS.pack(len(key), len(value)) + key + value)
    return hashed.digest()
