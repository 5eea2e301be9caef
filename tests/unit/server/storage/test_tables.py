"""Settings of the store's tables."""

import os
from pathlib import Path

import pytest

from falconq_cluster.common.errors import CorruptionError
from falconq_cluster.server.storage.leveldb import LevelStore


@pytest.mark.parametrize("is_compressed", [False, True])
def test_tables_are_compressed_on_request_and_are_read_under_either_setting(tmp_path: Path, is_compressed: bool):
    value = b"text " * 20_000
    store = LevelStore.open(str(tmp_path), is_compressed=is_compressed)
    store.write([(b"key", value)])
    store.close()
    store = LevelStore.open(str(tmp_path), is_compressed=not is_compressed)
    assert (store.disk_bytes < len(value)) is is_compressed
    assert store.get(b"key") == value
    store.close()


def test_no_more_tables_stay_mapped_than_may_be_open(tmp_path: Path):
    store = LevelStore.open(str(tmp_path), open_tables_max=64)
    for number in range(100):
        store.write([(bytes([number]), b"value")])
        store.flush()
    assert all(store.get(bytes([number])) for number in range(100))
    assert 0 < Path("/proc/self/maps").read_text().count(str(tmp_path)) <= 64 < len(list(tmp_path.glob("*.ldb")))
    store.close()


@pytest.mark.parametrize("harm", [Path.unlink, lambda table: os.truncate(table, 100)], ids=["removed", "truncated"])
def test_a_table_that_is_lost_before_its_first_read_is_damage(tmp_path: Path, harm):
    store = LevelStore.open(str(tmp_path))
    store.write([(b"key", os.urandom(1_000))])
    store.close()
    troubles = []
    store = LevelStore.open(str(tmp_path), on_trouble=troubles.append)
    harm(*tmp_path.glob("*.ldb"))
    with pytest.raises(CorruptionError, match=r"the store is damaged .*\.ldb.*if all other members serve") as caught:
        list(store.scan(b"a", b"z"))
    assert troubles == [caught.value]
    store.discard()
