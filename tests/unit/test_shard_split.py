"""How `falconq shard split` reads the lists of shards while it waits for the new one."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import typer

from falconq_cluster.cli.commands.shard_split import _Split

SPLITTING, SERVING = SimpleNamespace(split="running"), SimpleNamespace(split=None)


def waiting_for(*lists):
    """Returns a split that began at version 5 of the directory. Each list has a version, and the new shard or None."""
    responses = [Mock(position=position, pending=[], named=Mock(return_value=shard)) for position, shard in lists]
    return _Split(Mock(shards=Mock(side_effect=responses)), "shard-1", 1, 5, force=False)


def test_the_old_directory_of_a_restarted_node_neither_aborts_nor_ends_a_split():
    split = waiting_for((5, None), (7, SPLITTING), (6, None), (3, SERVING), (8, SERVING))
    assert [split._is_accepted() for _ in range(5)] == [False, False, False, False, True]


def test_a_newer_directory_without_the_shard_shows_an_abort(capsys):
    split = waiting_for((6, SPLITTING), (7, None))
    assert not split._is_accepted()
    with pytest.raises(typer.Exit):
        split._is_accepted()
    assert "was aborted" in capsys.readouterr().err
