"""Backups that somebody made to do harm: their checksums are right, their content is not.

Damage that nobody intended is in test_backup.py, test_journal_damage.py and test_snapshots.py, for every byte.
"""

import io
import struct
import zlib

import msgspec
import pytest

from falconq_cluster.common.errors import ConfigurationError, CorruptionError
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.raft.snapshots.backup import MAGIC, End, Head, Pairs, _digest_of, _framed, restore
from falconq_cluster.server.raft.snapshots.transfer import add_to_digest
from tests.unit.server.raft.hand_parts import Files

HEAD = Head("c", "n1", 9, 2, 5)
NEW = "/restored"
DEEP = b"\x91" * 1_000_000 + b"\x01"


def checked(data: bytes) -> bytes:
    """A frame of any bytes, with the right length and checksum."""
    return struct.pack("<II", len(data), zlib.crc32(data)) + data


def whole(*pairs: tuple[bytes, bytes]) -> bytes:
    """A complete backup with these pairs."""
    digest = _digest_of(HEAD)
    for key, value in pairs:
        add_to_digest(digest, key, value)
    return MAGIC + _framed(HEAD) + _framed(Pairs(list(pairs))) + _framed(End(len(pairs), digest.digest()))


HOSTILE = {
    "another program's file": (b"PK\x03\x04" + bytes(100), "this is no backup"),
    "a frame of 4 GB": (MAGIC + b"\xff" * 8, "breaks off at byte 17"),
    "a frame of 64 MB that is not there": (MAGIC + struct.pack("<II", 1 << 26, 0), "breaks off at byte 17"),
    "an array of 4 billion": (MAGIC + checked(b"\xdd\xff\xff\xff\xff\x01"), "damaged at byte 17"),
    "a value of 4 GB": (MAGIC + _framed(HEAD) + checked(b"\x92\x02\x91\x92\xc6\xff\xff\xff\xffk"), "damaged at byte"),
    "text that is no UTF-8": (MAGIC + checked(b"\x96\x01\xa2\xff\xfe\xa2n1\x09\x02\x05"), "damaged at byte 17"),
    "a part of an unknown kind": (MAGIC + checked(msgspec.msgpack.encode([9])), "damaged at byte 17"),
    "arrays in each other": (
        MAGIC + checked(b"\x97" + msgspec.msgpack.encode(HEAD)[1:] + DEEP),
        "maximum recursion depth|Stack overflow",  # The words of Python 3.14.
    ),
    "two heads": (MAGIC + _framed(HEAD) * 2, "does not belong there"),
    "an end without a head": (MAGIC + _framed(End(0, bytes(16))), "does not belong there"),
    "the end of another backup": (MAGIC + _framed(HEAD) + _framed(End(0, bytes(16))), "does not match its checksum"),
    "members that are not readable": (whole((keys.CLUSTER, b"\x01\xc1")), "a stored ClusterRow is not readable"),
    "members in each other": (
        whole((keys.CLUSTER, b"\x01\x97\xa1c\x80\x00\x90\xa1o\x01" + DEEP)),
        "a stored ClusterRow is not readable",
    ),
    "data of a later release": (
        whole((keys.CLUSTER, b"\x01" + msgspec.msgpack.encode(["c", {}, 0, [], "", 99]))),
        "version",
    ),
}


@pytest.mark.parametrize("what", HOSTILE)
def test_a_hostile_backup_is_refused_and_nothing_is_written(what: str) -> None:
    data, stopped_by = HOSTILE[what]
    files = Files()
    with pytest.raises((CorruptionError, ConfigurationError), match=stopped_by):
        restore(files, NEW, files.open_store, lambda: io.BytesIO(data))
    assert not files.exists(NEW)


def test_rows_that_refer_to_nothing_are_refused_before_anything_is_written() -> None:
    files = Files()
    data = whole((b"a", b"1"))
    with pytest.raises(CorruptionError, match="belongs to a topic that is neither there nor deleted"):
        restore(files, NEW, files.open_store, lambda: io.BytesIO(data))
    assert not files.exists(NEW)
