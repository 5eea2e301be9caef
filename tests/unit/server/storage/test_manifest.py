"""Damage of the manifest is found before LevelDB deletes a table for it, and an unfinished write is no damage."""

import os
from contextlib import closing
from pathlib import Path

import pytest

from falconq_cluster.server.storage.leveldb import LevelStore
from falconq_cluster.server.storage.manifest import check_manifest, current_manifest, refuse_hidden_records
from falconq_cluster.server.storage.store import StoreDamageError
from falconq_cluster.server.storage.tables import FileDamageError
from tests.table_damage import flip, manifest_records

pytestmark = pytest.mark.rule("P26")


def add_tables(store: LevelStore, path: Path, key_bytes: int = 1) -> Path:
    """Returns the manifest, which has a record for each of three tables."""
    for letter in (b"a", b"b", b"c"):
        store.write([(letter * key_bytes, b"value")])
        store.flush()
    return current_manifest(str(path))


def test_the_check_finds_every_flipped_bit_and_every_truncation(tmp_path):
    with closing(LevelStore.open(str(tmp_path))) as store:
        data = add_tables(store, tmp_path).read_bytes()
        tables = [int(table.stem) for table in tmp_path.glob("*.ldb")]
    number = int.from_bytes(data, "little")
    flipped = [(number ^ 1 << bit).to_bytes(len(data), "little") for bit in range(8 * len(data))]
    for damaged in flipped:
        with pytest.raises(FileDamageError):
            sum(check_manifest(damaged, []))
    for size in range(len(data)):
        with pytest.raises(FileDamageError, match="has lost the record"):
            sum(check_manifest(data[:size], tables))


def test_an_open_store_finds_its_manifest_cut_at_the_end_of_a_record(tmp_path):
    with closing(LevelStore.open(str(tmp_path))) as store:
        manifest = add_tables(store, tmp_path)
        os.truncate(manifest, manifest_records(manifest)[-1])
        with pytest.raises(StoreDamageError, match=manifest.name):
            sum(store.check())


@pytest.mark.parametrize(("key_bytes", "step"), [(1, 1), (20_000, 4093)])
def test_a_write_that_has_not_finished_is_no_damage(tmp_path, key_bytes, step):
    with closing(LevelStore.open(str(tmp_path))) as store:
        data = add_tables(store, tmp_path, key_bytes).read_bytes()
        assert sum(store.check()) > len(data)
    for size in range(0, len(data), step):
        assert sum(check_manifest(data[:size], [])) == size
        refuse_hidden_records(data[:size] + bytes(40))


@pytest.mark.parametrize("record", [-3, -1])
@pytest.mark.parametrize("bit", [2, 7], ids=("within the page", "beyond the page"))
def test_a_wrong_length_keeps_the_store_from_opening_and_costs_no_table(tmp_path, record, bit):
    with closing(LevelStore.open(str(tmp_path))) as store:
        manifest = add_tables(store, tmp_path)
    flip(manifest, manifest_records(manifest)[record] + 5, bit)
    with pytest.raises(StoreDamageError, match="has a wrong length"):
        LevelStore.open(str(tmp_path))
    assert len(list(tmp_path.glob("*.ldb"))) == 3
