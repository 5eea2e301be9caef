"""`falconq node verify` finds what is damaged, and changes nothing."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest
from typer.testing import CliRunner

from falconq_cluster.cli.main import app
from falconq_cluster.common.errors import REPAIR_STORE, REPLACE_DATA, ConfigurationError
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.cluster_rows import unformed
from falconq_cluster.server.machine.format.pairs import name_of
from falconq_cluster.server.machine.format.row_codec import encode_row
from falconq_cluster.server.machine.versions import LATEST_VERSION
from falconq_cluster.server.node.disk.verification import Verified, verify
from falconq_cluster.server.raft.snapshots.transfer import KEY_SPACE_END
from falconq_cluster.server.storage.leveldb import LevelStore
from falconq_cluster.server.storage.lock import DirectoryLock
from falconq_cluster.server.storage.reading import open_for_reading
from tests.stored.opened import VERSION_1, unpack


@pytest.fixture
def data(tmp_path: Path) -> Path:
    """A stopped node with every kind of stored pair."""
    return unpack(VERSION_1, tmp_path)


def verified(data: Path) -> Verified:
    return verify(data, lambda *_: None)


def files_of(data: Path) -> dict[Path, tuple[int, bytes]]:
    return {path: (path.stat().st_mtime_ns, path.read_bytes()) for path in data.rglob("*") if path.is_file()}


def pairs_of(data: Path) -> list[tuple[bytes, bytes | None]]:
    """All that a scan finds, and what is found by key."""
    with open_for_reading(str(data / "store/0")) as store:
        return [(key, store.get(key)) for key in store.scan_keys(b"", KEY_SPACE_END)]


def flipped(path: Path, places: range) -> Iterator[int]:
    """Flips a bit at each of these bytes in turn, except where the file has zeros."""
    whole = path.read_bytes()
    for place in places:
        if whole[place]:
            path.write_bytes(whole[:place] + bytes((whole[place] ^ 4,)) + whole[place + 1 :])
            yield place
    path.write_bytes(whole)


def test_a_sound_directory_has_no_problems_and_is_left_as_it_was(data: Path) -> None:
    before = files_of(data)
    found = verified(data)
    assert found.problems == []
    assert (found.node, found.first_index, found.last_index, found.applied_index) == ("n1", 1, 32, 32)
    assert found.torn_end == ""
    assert files_of(data) == before


def test_a_flipped_bit_anywhere_in_the_journal_is_found(data: Path) -> None:
    for path in sorted(data.glob("journal/*.seg")):
        for place in flipped(path, range(0, path.stat().st_size, 61)):
            found = verified(data)
            assert str(path) in "".join([*found.problems, found.torn_end]), place
            assert found.problems or path.name.endswith("5.seg"), place
    assert verified(data).problems == []


def test_a_flipped_bit_anywhere_in_a_small_file_is_found_or_the_journal_makes_up_for_it(data: Path) -> None:
    """LevelDB takes a torn end of its manifest for an earlier state."""
    for path in (*data.glob("store/0/MANIFEST-*"), data / "store/0/CURRENT", data / "identity"):
        for place in flipped(path, range(0, path.stat().st_size, 3)):
            found = verified(data)
            assert found.problems or found.first_index - 1 <= found.applied_index < found.last_index, (path, place)
    assert verified(data).problems == []


def test_a_flipped_bit_anywhere_in_a_table_is_found_or_changes_no_read(data: Path) -> None:
    """A filter saves reads; LevelDB leaves out one that is damaged."""
    [table] = data.glob("store/0/*.ldb")
    whole, is_found = pairs_of(data), []
    for place in flipped(table, range(0, table.stat().st_size, 37)):
        is_found.append(bool(verified(data).problems))
        assert is_found[-1] or pairs_of(data) == whole, place
    assert sum(is_found) > 0.8 * len(is_found)


@pytest.mark.parametrize("name", ["store/0/*.ldb", "store/0/CURRENT", "store/0/MANIFEST-*", "journal/*3.seg"])
def test_a_missing_file_is_found(data: Path, name: str) -> None:
    [path] = data.glob(name)
    path.unlink()
    assert verified(data).problems


LOST = {
    keys.PARTITION: "the counts of its partition are missing",
    keys.CONSUMER: "its consumer is neither there nor deleted",
    keys.BATCH: "there is no message at offset",
    keys.DUE: "its due time is missing",
    keys.DELAYED: "the delayed messages are missing",
    keys.TOPIC: "its topic is neither there nor deleted",
    keys.GENERATIONS: "it counts 0",
    keys.DELETION: "neither there nor deleted",
}


@pytest.mark.parametrize("prefix", LOST, ids=name_of)
def test_a_pair_that_others_refer_to_and_that_is_gone_is_found(data: Path, prefix: bytes) -> None:
    store = LevelStore.open(str(data / "store/0"))
    store.write([(key, None) for key in store.scan_keys(prefix, keys.prefix_end(prefix))])
    store.close()
    assert LOST[prefix] in "\n".join(verified(data).problems)


def test_a_pair_that_is_not_readable_is_named(data: Path) -> None:
    store = LevelStore.open(str(data / "store/0"))
    key = next(iter(store.scan_keys(keys.CONSUMER, KEY_SPACE_END)))
    store.write([(key, b"\x01\x93")])
    store.close()
    [problem] = verified(data).problems
    assert f"consumer {key.hex()}: a stored ConsumerRow is not readable" in problem


def test_a_running_node_and_an_empty_directory_are_refused(data: Path, tmp_path: Path) -> None:
    with DirectoryLock(data), pytest.raises(ConfigurationError, match="in use by another process"):
        verified(data)
    (tmp_path / "empty").mkdir()
    with pytest.raises(ConfigurationError, match="holds no node"):
        verified(tmp_path / "empty")


def test_data_of_a_later_release_is_not_called_damaged(data: Path) -> None:
    store = LevelStore.open(str(data / "store/0"))
    store.write([(keys.CLUSTER, encode_row(unformed(LATEST_VERSION + 1))), (b"\xfe", b"of a later release")])
    store.close()
    told = CliRunner().invoke(app, ["node", "verify", str(data)])
    assert (told.exit_code, "install the release that wrote it" in told.output) == (78, True), told.output


def test_the_exit_code_says_whether_anything_is_damaged(data: Path) -> None:
    sound = CliRunner().invoke(app, ["node", "verify", str(data)])
    assert (sound.exit_code, "no problems" in sound.stdout) == (0, True), sound.output
    [table] = data.glob("store/0/*.ldb")
    table.write_bytes(b"\xff" + table.read_bytes()[1:])
    damaged = CliRunner().invoke(app, ["node", "verify", str(data), "--json"])
    assert damaged.exit_code == 74
    assert json.loads(damaged.stdout)["problemsCount"] == len(json.loads(damaged.stdout)["problems"]) > 0
    refused = CliRunner().invoke(app, ["node", "verify", str(data / "journal")])
    assert (refused.exit_code, refused.stdout) == (78, "")


def test_only_damage_that_no_start_repairs_gets_the_advice_to_empty_the_directory(data: Path) -> None:
    for name in ("store/0/MANIFEST-*", "journal/*3.seg"):
        [path] = data.glob(name)
        path.write_bytes(b"\xff" * 20 + path.read_bytes()[20:])
    journal, store = verified(data).problems
    assert journal.endswith(REPLACE_DATA)
    assert store.endswith(REPAIR_STORE)
