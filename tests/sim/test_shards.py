"""The invariants of shards hold in a simulation of several groups, and each fails without its guard."""

import os
from collections.abc import Callable, Coroutine
from random import Random
from typing import Any

import pytest
from msgspec.structs import replace
from structlog.testing import capture_logs

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.gateway.relay.pulls import ShardedPull
from falconq_cluster.server.machine import machine
from falconq_cluster.server.machine.operations import directory
from falconq_cluster.server.machine.state import loading
from falconq_cluster.server.machine.views.export import Export
from falconq_cluster.server.shards.admin import accept, adopt, comparison
from falconq_cluster.server.shards.directory import changes
from falconq_cluster.server.shards.local import LocalShard
from falconq_cluster.server.shards.moves.target import BUSY_WAIT_MS
from falconq_cluster.server.shards.replacement import ReplacementWatcher
from falconq_cluster.server.shards.transport.health import Health
from falconq_cluster.server.shards.transport.pool import Pool
from falconq_cluster.server.storage.store import StoreClosedError
from tests.sim.profiles import QUIET
from tests.sim.shards import stories
from tests.sim.shards.groups import Groups
from tests.sim.shards.moving_backups import MovingBackups
from tests.sim.shards.restores import Restores
from tests.sim.world.loop import AsyncWorld
from tests.sim.world.store import SimStore
from tests.sim.world.time import Violation

Story = Callable[[Groups], Coroutine[Any, Any, None]]
_take_from = ShardedPull._take_from


def _unknown_as_refused(_pool: Pool) -> FalconQError:
    return FalconQError("shard_unavailable", "nothing was done")


def _take_all(pull: ShardedPull, shard: Any, consumer: Any, part: Any) -> Any:
    return _take_from(pull, shard, consumer, replace(part, count=3))


GUARDS: list[tuple[Story, object, str, object, str]] = [
    # The story; the owner, name and stand-in of the guard; and the violation that follows without it.
    (stories.a_first_publish_races_the_first_added_shard, machine, "fence", lambda *_: None, "is lost"),
    (stories.a_write_races_a_move, machine, "fence", lambda *_: None, "is lost"),
    (stories.a_deposed_leader_has_an_old_copy, directory, "follows", lambda *_: True, "have returned"),
    (stories.a_follower_of_shard_0_has_not_seen_a_placement, LocalShard, "check_home", lambda *_: None, "misses"),
    (stories.the_hop_is_cut_anywhere, Pool, "_unknown", _unknown_as_refused, "although it was refused"),
    (stories.a_pull_takes_from_three_shards, ShardedPull, "_take_from", _take_all, "has leased"),
    (stories.a_pull_loses_the_response_of_a_shard, Pool, "_unknown", _unknown_as_refused, "has leased"),
    (stories.a_shard_hangs_under_many_requests, Pool, "_is_full", lambda *_, **__: False, "stops the others"),
    (stories.pulls_name_a_shard_that_hangs, Health, "failure", lambda *_: None, "delays the pulls"),
    (stories.a_shard_restarts_while_shard_0_is_dead, loading, "_read_directory", lambda *_: None, "stops another"),
    (stories.a_source_returns_after_its_target_was_restored, changes, "is_kept", lambda *_: False, "is lost"),
]


def play(story: Story) -> None:
    groups = Groups(AsyncWorld("shards/1"), QUIET, requests_max=40)
    groups.run(story(groups))


@pytest.mark.rule("P21", "P22")
@pytest.mark.parametrize(
    ("story", "owner", "guard", "stand_in", "violation"), GUARDS, ids=[g[0].__name__ for g in GUARDS]
)
def test_an_invariant_holds_with_its_guard_and_fails_without(
    monkeypatch: pytest.MonkeyPatch, story: Story, owner: object, guard: str, stand_in: object, violation: str
) -> None:
    play(story)
    monkeypatch.setattr(owner, guard, stand_in)
    with pytest.raises(Violation, match=violation):
        play(story)


@pytest.mark.parametrize(
    ("topics", "response"),
    [(["a.unsure", "a"], (504, 0)), (["a.unsure", "b"], (504, 0)), (["a", "a.unsure", "b"], (200, 2))],
)
def test_a_pull_takes_no_more_after_a_topic_whose_outcome_is_unknown(topics, response) -> None:
    async def story(groups: Groups) -> None:
        assert await stories.a_pull_does_not_learn_what_a_topic_has_leased(groups, topics) == response

    play(story)


@pytest.mark.rule("P23")
@pytest.mark.parametrize("victim", ["source", "target"])
@pytest.mark.parametrize("step", ["expected", "copying", "fenced", "imported"])
def test_a_move_ends_by_itself_whichever_leader_dies_at_any_step(step: str, victim: str) -> None:
    play(lambda groups: stories.a_leader_dies_during_a_move(groups, step, victim))


@pytest.mark.parametrize("is_busy", [False, True])
def test_a_copy_waits_for_a_busy_store_but_not_for_ever_or_in_the_pause(monkeypatch, is_busy: bool) -> None:
    async def story(groups: Groups) -> None:
        copy_s, pause_s = await stories.time_a_move(groups)
        assert (copy_s >= BUSY_WAIT_MS / 1000) == is_busy
        assert pause_s < BUSY_WAIT_MS / 1000

    monkeypatch.setattr(SimStore, "is_nearly_behind", is_busy)
    play(story)


def restore(seed: int) -> None:
    groups = Groups(AsyncWorld(f"restores/{seed}"), QUIET)
    groups.run(Restores(groups, Random(seed)).play())


@pytest.mark.rule("P24")
@pytest.mark.parametrize("seed", sorted({35, *range(int(os.environ.get("RESTORE_SEEDS", "4")))}))
def test_restores_keep_their_three_rules(seed: int) -> None:
    restore(seed)


@pytest.mark.rule("P24")
@pytest.mark.parametrize(
    ("owners", "guard", "stand_in", "violation"),
    [
        ((ReplacementWatcher,), "_silent_shards", lambda _: [], "two groups serve|no command leads out|not converged"),
        ((accept, adopt), "require_consent", lambda *_, **__: None, "deleted without consent"),
    ],
    ids=["asking other shards", "consent"],
)
def test_restores_break_a_rule_without_its_guard(monkeypatch, owners, guard, stand_in, violation) -> None:
    for owner in owners:
        monkeypatch.setattr(owner, guard, stand_in)
    with pytest.raises(Violation, match=violation):
        list(map(restore, range(30)))


def test_a_linearizable_list_has_all_shards_even_on_a_node_that_knew_of_none() -> None:
    play(stories.a_follower_that_knows_of_no_shards_lists_topics)


@pytest.mark.rule("P23")
def test_a_target_that_returns_does_not_override_a_later_command() -> None:
    play(stories.a_dead_target_returns_after_another_command)


def test_a_move_goes_on_after_its_source_has_read_a_retired_store(monkeypatch) -> None:
    errors, next_page = [StoreClosedError("this store is retired")], Export.next_page

    def read(export: Export, elapsed_ms: int) -> object:
        if errors:
            raise errors.pop()
        return next_page(export, elapsed_ms)

    monkeypatch.setattr(Export, "next_page", read)
    with capture_logs() as logs:
        play(stories.time_a_move)
    assert not errors
    assert [each for each in logs if each["log_level"] == "error"] == []


def restore_during_moves(seed: int) -> None:
    groups = Groups(AsyncWorld(f"moving backups/{seed}"), QUIET)
    groups.run(MovingBackups(groups, Random(seed)).play())


@pytest.mark.rule("P24")
@pytest.mark.parametrize("seed", range(int(os.environ.get("RESTORE_SEEDS", "10"))))
def test_backups_during_moves_have_every_message_or_report_its_loss(seed: int) -> None:
    restore_during_moves(seed)


@pytest.mark.rule("P24")
@pytest.mark.parametrize(
    ("owner", "guard", "stand_in"),
    [
        (changes, "stale_backups", lambda _: []),
        (comparison, "families_named", lambda _: "some families"),
    ],
    ids=["whole sets", "naming what moved later"],
)
def test_backups_during_moves_lose_messages_without_a_guard(monkeypatch, owner, guard, stand_in) -> None:
    monkeypatch.setattr(owner, guard, stand_in)
    with pytest.raises(Violation, match="missing without a report"):
        list(map(restore_during_moves, range(60)))


def test_a_read_for_an_index_asks_the_leader_once_it_has_learned_of_shards() -> None:
    play(stories.a_follower_learns_of_shards_while_a_read_waits_for_an_index)


def test_a_last_copy_waits_for_the_operator_if_its_home_has_got_something_since() -> None:
    play(lambda groups: stories.a_source_returns_after_its_target_was_restored(groups, is_written=True))
