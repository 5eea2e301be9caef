"""The check of an open store finds every flipped bit, and nothing in intact files."""

import errno
import os
import shutil
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from random import Random

import pytest

from falconq_cluster.common.errors import CorruptionError
from falconq_cluster.server.storage.checksums import are_intact
from falconq_cluster.server.storage.leveldb import LevelStore
from falconq_cluster.server.storage.reading import open_for_reading
from falconq_cluster.server.storage.store import StoreDamageError
from tests.table_damage import PARTS, flip, flip_in, hide_all_rows


def fill(store: LevelStore, count: int, value_bytes: int = 100) -> None:
    random = Random(count)
    store.write([(b"a long common prefix %06d" % number, random.randbytes(value_bytes) * 2) for number in range(count)])
    store.flush()


def stored_checksum(data: bytes) -> bytes:
    """LevelDB's masked CRC-32C, bit by bit."""
    crc = 0xFFFFFFFF
    for byte in data:
        crc ^= byte
        for _ in range(8):
            crc = crc >> 1 ^ (0x82F63B78 if crc & 1 else 0)
    crc ^= 0xFFFFFFFF
    return (((crc >> 15 | crc << 17) + 0xA282EAD8) & 0xFFFFFFFF).to_bytes(4, "little")


def test_checksums_agree_with_the_naive_algorithm():
    blocks = [Random(size).randbytes(size) for size in (*range(40), 1000, 4097)] + [bytes(100)]
    assert are_intact((block, stored_checksum(block)) for block in blocks)
    assert not any(are_intact([(block + b"\0", stored_checksum(block))]) for block in blocks)


def test_equal_damage_in_two_blocks_does_not_cancel_out():
    assert not are_intact([(bytes(4096), bytes(4))] * 2)


@pytest.mark.parametrize("is_compressed", [False, True])
@pytest.mark.parametrize(("count", "value_bytes"), [(0, 0), (5000, 100), (3, 300_000)])
def test_an_intact_store_passes_and_all_its_bytes_are_read(tmp_path, is_compressed, count, value_bytes):
    with closing(LevelStore.open(str(tmp_path), is_compressed=is_compressed)) as store:
        fill(store, count, value_bytes)
        files = [*tmp_path.glob("*.ldb"), *tmp_path.glob("MANIFEST-*")]
        assert sum(store.check()) == sum(file.stat().st_size for file in files)


@pytest.mark.rule("P26")
@pytest.mark.parametrize("is_compressed", [False, True])
def test_a_flipped_bit_in_any_byte_of_a_table_is_found(tmp_path, is_compressed):
    with closing(LevelStore.open(str(tmp_path), is_compressed=is_compressed, block_bytes=1024)) as store:
        fill(store, 24, 20)
        (table,) = tmp_path.glob("*.ldb")
        for position in range(table.stat().st_size):
            flip(table, position, position % 8)
            with pytest.raises(StoreDamageError, match=table.name):
                sum(store.check())
            flip(table, position, position % 8)


@pytest.mark.parametrize("name", ["MANIFEST-*", "CURRENT"])
def test_damage_that_only_the_next_start_would_meet_is_found(tmp_path, name):
    with closing(LevelStore.open(str(tmp_path))) as store:
        fill(store, 10)
        (file,) = tmp_path.glob(name)
        flip(file, 12, 0)
        with pytest.raises(StoreDamageError, match=file.name):
            sum(store.check())


def test_a_deleted_table_is_damage_but_one_that_a_merge_has_replaced_is_not(tmp_path):
    with closing(LevelStore.open(str(tmp_path))) as store:
        fill(store, 10)
        fill(store, 20)
        steps, before = store.check(), set(tmp_path.glob("*.ldb"))
        next(steps)
        store.compact(b"", b"\xff")
        (table,) = tmp_path.glob("*.ldb")
        assert table not in before
        assert sum(steps) == 0
        table.unlink()
        with pytest.raises(StoreDamageError, match="is missing"):
            sum(store.check())


@pytest.mark.parametrize(("number", "raised"), [(errno.EIO, StoreDamageError), (errno.ENOMEM, OSError)])
def test_only_an_unreadable_sector_counts_as_damage(tmp_path, monkeypatch, number, raised):
    def fail(*_arguments):
        raise OSError(number, os.strerror(number))

    with closing(LevelStore.open(str(tmp_path))) as store:
        fill(store, 10)
        monkeypatch.setattr(os, "pread", fail)
        with pytest.raises(raised):
            sum(store.check())


@pytest.mark.rule("P26")
@pytest.mark.parametrize("part", PARTS)
def test_a_copy_of_a_damaged_store_never_ends_as_if_it_were_whole(tmp_path, part):
    troubles = []
    with closing(LevelStore.open(str(tmp_path), on_trouble=troubles.append)) as store:
        fill(store, 2000)
        assert store.get(b"a long common prefix 000000")  # LevelDB has opened the table now.
        flip_in(tmp_path, part)
        with pytest.raises(StoreDamageError) as raised:
            list(store.snapshot().scan(b"", b"\xff"))
        assert troubles == [raised.value]


def merge(store: LevelStore) -> None:
    """Merges all tables as LevelDB does by itself, without the store's knowledge."""
    store.write([(b"a", b"first"), (b"z", b"last")])
    store._database.compact_range(start=b"", stop=b"\xff")


def lose_rows_in_a_merge(store: LevelStore, path) -> None:
    fill(store, 100)
    store.watch_merges()
    (table,) = path.glob("*.ldb")
    hide_all_rows(table)
    merge(store)
    assert not table.exists()
    assert list(store.scan_keys(b"a", b"\xff")) == [b"a", b"z"]


@pytest.mark.rule("P26")
@pytest.mark.parametrize(
    "find",
    [
        LevelStore.watch_merges,
        lambda store: sum(store.check()),
        lambda store: store.compact(b"", b"\xff"),
        lambda store: list(store.snapshot().scan(b"", b"\xff")),
    ],
    ids=("watch", "check", "compaction", "copy"),
)
def test_a_merge_that_has_lost_rows_is_damage(tmp_path, find):
    with closing(LevelStore.open(str(tmp_path))) as store:
        lose_rows_in_a_merge(store, tmp_path)
        for _ in range(2):
            with pytest.raises(StoreDamageError, match=r"held/\d+: the index"):
                find(store)


@pytest.mark.parametrize("end", [LevelStore.close, LevelStore.discard], ids=("stop", "crash"))
def test_a_restart_does_not_hide_a_merge_that_has_lost_rows(tmp_path, end):
    store = LevelStore.open(str(tmp_path))
    lose_rows_in_a_merge(store, tmp_path)
    end(store)
    with pytest.raises(CorruptionError, match="held/"), open_for_reading(str(tmp_path)):
        pass
    for _ in range(2):
        with pytest.raises(StoreDamageError, match="held/"):
            LevelStore.open(str(tmp_path))


def test_held_tables_take_no_space_after_their_check_or_a_stop_or_in_a_copy(tmp_path):
    path = tmp_path / "store"
    with closing(LevelStore.open(str(path))) as store:
        fill(store, 100)
        store.watch_merges()
        merge(store)
        copy = shutil.copytree(path, tmp_path / "copy")
        store.watch_merges()
        assert [link.stat().st_nlink for link in path.glob("held/*")] == [2]
    with closing(LevelStore.open(str(copy))):
        assert not [*path.glob("held"), *copy.glob("held")]


def test_merged_tables_are_freed_while_a_flush_waits_for_leveldb(tmp_path):
    with closing(LevelStore.open(str(tmp_path))) as store, ThreadPoolExecutor() as watch:
        fill(store, 100)
        store.watch_merges()
        merge(store)
        with store._working:
            watch.submit(store.watch_merges).result(timeout=30)
        assert [link.stat().st_nlink for link in tmp_path.glob("held/*")] == [2]


def test_a_store_works_on_a_file_system_without_hard_links(tmp_path, monkeypatch):
    def refuse(*_arguments):
        raise OSError(errno.EPERM, os.strerror(errno.EPERM))

    monkeypatch.setattr(os, "link", refuse)
    with closing(LevelStore.open(str(tmp_path))) as store:
        fill(store, 100)
        with pytest.raises(PermissionError):
            store.watch_merges()
        merge(store)
        assert sum(store.check()) > 0


def test_a_foreign_file_among_the_held_tables_is_no_damage_and_is_left_alone(tmp_path):
    stray = tmp_path / "held/.DS_Store"
    with closing(LevelStore.open(str(tmp_path))) as store:
        fill(store, 100)
        store.watch_merges()
        stray.write_bytes(b"x" * 6148)
        store.watch_merges()
        assert sum(store.check()) > 0
    with closing(LevelStore.open(str(tmp_path))) as store:
        assert sum(store.check()) > 0
    assert list(stray.parent.iterdir()) == [stray]
