"""Data directories and backups that real nodes of a build before 0.1.0 wrote are converted without a loss."""

import json
import shutil
from functools import partial
from itertools import count

import pytest

from falconq_cluster.common.errors import ConfigurationError
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.row_codec import decode_row
from falconq_cluster.server.machine.format.topic_rows import DedupeRow
from falconq_cluster.server.machine.stored_settings import Retention, Retry
from falconq_cluster.server.machine.views.topics import Views
from falconq_cluster.server.node.disk.offline import check_backup, restore_backup, stopped_node
from falconq_cluster.server.node.disk.verification import verify
from falconq_cluster.server.raft.snapshots.legacy import convert, is_legacy
from falconq_cluster.server.storage.files import RealFileSystem
from falconq_cluster.server.storage.leveldb import LevelStore
from tests.stored.opened import LEGACY, unpack
from tests.stored.replicas import pairs_of, replica_of

MEMBERS = ("n1", "n2", "n3")


@pytest.fixture
def old(tmp_path):
    return unpack(LEGACY, tmp_path / "old").parent


def converted(data, files=None, open_store=LevelStore.open):
    assert is_legacy(RealFileSystem(), str(data), LevelStore.open)
    convert(files or RealFileSystem(), str(data), open_store, node_id=data.name, members=MEMBERS)
    assert not is_legacy(RealFileSystem(), str(data), LevelStore.open)
    return data


def held_by(data):
    """Returns all that clients can observe. Serial numbers of rows are left out."""
    assert verify(data, lambda *_: None).problems == []
    with replica_of(data) as replica:
        views, state = Views(replica.machine, replica.store), replica.machine.state
        names = {topic.number: name for name, topic in state.topics.items()}
        remembered = {
            (names[keys.read_topic_number(key)], key[17:]): decode_row(value, DedupeRow)
            for key, value in replica.store.scan(keys.DEDUPE, keys.GENERATIONS)
            if keys.read_topic_number(key) in names
        }
        topics = {
            name: {
                "config": (topic.config, topic.is_dead_letters, topic.delayed_count),
                "messages": [
                    (found.id, json.loads(found.message))
                    for partition in topic.partitions
                    for found in views.peek(name, partition=partition.number, offset=0, count=100)
                ],
                "consumers": {
                    consumer.name: (
                        consumer.config,
                        [consumer.cursors_of(partition) for partition in topic.partitions],
                        {(held.partition, held.offset): held.row for held in consumer.in_flight},
                        [attempt.row for attempt in consumer.attempts],
                    )
                    for consumer in topic.consumers.values()
                },
            }
            for name, topic in state.topics.items()
        }
    return topics, remembered


def test_the_messages_and_settings_are_those_that_the_old_node_showed(old):
    topics, remembered = held_by(converted(old / "n1"))
    shown = json.loads((old / "contents.json").read_text())
    assert {name: topic["messages"] for name, topic in topics.items()} == {
        name: [(each["id"], each["message"]) for each in topic["messages"]] for name, topic in shown.items()
    }
    configs = {name: topic["config"][0] for name, topic in topics.items()}
    assert configs.pop("mail").retention == Retention(messages=2000)
    assert {(each.retention, each.deliveries_max, each.retry) for each in configs.values()} == {
        (Retention(), 0, Retry(0, 60_000))
    }
    assert {
        ("jobs", b"\0one"),
        ("jobs", b"\1p"),
        ("jobs", b"\0batch 1"),
        ("jobs", b"\0atomic all"),
    } <= remembered.keys()


@pytest.mark.parametrize("has_store", [True, False], ids=["half of them", "all"])
def test_entries_that_only_the_journal_has_give_what_the_old_build_made_of_them(old, has_store):
    if not has_store:
        shutil.rmtree(old / "n2" / "store")
    assert held_by(converted(old / "n2")) == held_by(converted(old / "n1"))


def test_the_member_with_the_most_recent_log_gets_the_highest_index_and_all_get_one_origin(old):
    indexes = {}
    for name in MEMBERS:
        with replica_of(converted(old / name)) as replica:
            indexes[name] = replica.machine.applied_index
    assert indexes["n3"] < indexes["n1"] < indexes["n2"]
    assert len({(old / name / "restore").read_text() for name in MEMBERS}) == 1


def test_a_backup_restores_the_same(old, tmp_path):
    assert check_backup(old / "backup") == restore_backup(old / "backup", tmp_path / "restored")
    assert held_by(tmp_path / "restored") == held_by(converted(old / "n1"))


class Interrupted(Exception):
    pass


class Interrupting:
    """Passes calls on, and raises instead of the write at which the countdown ends."""

    def __init__(self, target, countdown):
        self._target, self._countdown = target, countdown

    def __getattr__(self, name):
        if name in ("write", "replace_file", "remove_file") and next(self._countdown) == 0:
            raise Interrupted
        return getattr(self._target, name)


def test_a_conversion_that_is_interrupted_at_each_write_in_turn_gives_the_same_bytes(old, tmp_path):
    whole = converted(shutil.copytree(old / "n2", tmp_path / "whole" / "n2"))

    def open_store(countdown, path):
        return Interrupting(LevelStore.open(path), countdown)

    # Each run gets through a few more writes than the one before, some of which repeat earlier ones.
    for allowed in (*[2] * 40, *range(10)):
        countdown = count(allowed, -1)
        try:
            converted(old / "n2", Interrupting(RealFileSystem(), countdown), partial(open_store, countdown))
            break
        except Interrupted:
            continue
    assert allowed > 2
    with replica_of(whole) as expected, replica_of(old / "n2") as found:
        assert pairs_of(found.store) == pairs_of(expected.store)
    assert (old / "n2" / "restore").read_text() == (whole / "restore").read_text()


def test_other_members_and_other_commands_are_refused_and_change_nothing(old):
    with pytest.raises(ConfigurationError, match="holds the cluster of n1, n2, n3, but this start names n1"):
        convert(RealFileSystem(), str(old / "n1"), LevelStore.open, node_id="n1", members=["n1"])
    with pytest.raises(ConfigurationError, match="holds data of a build before"), stopped_node(old / "n1"):
        pass
    with pytest.raises(ConfigurationError, match="holds data of a build before"):
        verify(old / "n1", lambda *_: None)
    assert not (old / "n1" / "converting").exists()
