"""The simulated cluster in CI: kept seeds, new seeds, and reproducibility.

What lives here: what pytest runs of the simulation.
Rules: a seed that ever found something stays in KEPT with what was wrong. FALCONQ_SIM_BASE moves the range of new
seeds; a failing one prints the command that replays it.
"""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from falconq_cluster.raft.membership.membership import Membership
from tests.sim.__main__ import JOBS, run_many
from tests.sim.faults.shares import ABSENCE_FROM, BATCHES_IN, KEEPERS_IN, ORDERS_IN, UPGRADES_IN
from tests.sim.run import Report, run_seed

ROOT = Path(__file__).parents[2]
BASE = int(os.environ.get("FALCONQ_SIM_BASE", "1000"))
BATCH_SEEDS = [11 * number + BATCHES_IN for number in (90, 91)]
KEEPER_SEEDS = [17 * number + KEEPERS_IN[0] for number in (60, 61)]
ORDER_SEEDS = [seed for seed in range(19 * 60, 19 * 61) if seed % 19 in ORDERS_IN]
UPGRADE_SEEDS = [23 * 45 + UPGRADES_IN[1], 23 * 47 + UPGRADES_IN[1]]
TESTED_ALONE = {*BATCH_SEEDS, *KEEPER_SEEDS, *ORDER_SEEDS, *UPGRADE_SEEDS}
"""Seeds with tests of their own: the new seeds leave them out."""
KEPT = {
    2: "directories were made and never synced: a power loss took the whole store",
    19: "a snapshot was out of date when it was installed, for ever: the journal was cut behind a puller",
    26: "the same, with a follower that had been away for long",
    10800: "healing left links on which a frame takes seconds: a defect of the simulation, no leader could be kept",
    11887: "the journal's bound was less than what is written while a snapshot crosses a slow link: a limit, not a bug",
    11365: "a node was ready before its place on record was flushed: a power loss, then the next disk, elected nobody",
    11188: "a start trusted the pointer to a store whose sync had failed: a power loss took it back, not the journal",
    14176: "the same, at another step of the installation",
    32849: "a flip found after healing cost its operator 3.6 s of the 5: a demand of the simulation, not a bug",
    41019: "a wiped disk never went on record under a steady load: its answers were always a little late",
    20191: "a leader that might take no commands at its no-op never looked for what is due, until the next entry",
    90457: "a cursor behind what is trimmed stood elsewhere after a restart, if the batch there was split meanwhile",
    3031: "log time stepped over a lease after a restart of all under one wrong clock: of 10 s, broken at 8.6",
    3050: "the same: of 5 s, granted again after 2",
    200330: "a leader took a reading of elapsed time that was older than its log: it stepped over a lease by 4.9 s",
    500635: "a learner refused its vote to the only node that knew it as a member: no leader without a fourth node",
    500641: "a pull ended when it had blocked 100 urgent messages, before a redelivery: a limit that the model lacked",
    600448: "with an order, `aged` took a message that was not overdue in place of one whose key had just been taken",
    800165: "the operator repeated the addition of a node after its removal, and never started it: of the simulation",
    802000: "a node that was behind refused its vote to a new member that it knew only from another's record",
    1150: "the operator took away a member because the only running node, a new one, listed none: of the simulation",
    2005033: "a wiped node was removed while it caught up, and can't know that it should end: of the simulation",
    3003061: "a leader stepped down while its only peer waited for a snapshot, and never campaigned again",
    3003389: "a node whose addition was given up can't know that it should end: of the simulation",
    3007854: "a new node lost its only peer before it had applied its addition, and stopped for its list of members",
    3018649: "as 500641, with `aged`: most of the 100 were overdue, not more urgent",
    3018379: "two nodes granted each other's pre-vote and split the vote five times in a row",
    71: "a new leader's log time was behind stamps in its own log: everything was refused as expired",
}

KEPT_WITHOUT_BURSTS = {
    1012: "a wiped node had only removed members in `peers`, and waited for them: its operator must renew the list",
    1134: "a node died within a request of a client that it was answering, and went on answering: of the simulation",
}

KEPT_THAT_FORM_LATE = {
    600939: "a leader with a disk off the record never served",
    3001554: "as 3003389",
}

KEPT_OF_FIVE = {
    4017: "a node with an empty disk that was told three members of five joined, counted majorities of three, and led",
    4040: "the same",
    900398: "a removed node on an empty disk can't know that it should end: a demand of the simulation",
    4003392: "a send window of 2 KiB carried less than was written, also after healing: of the simulation",
    410029: "keys expired in the last half second, and the end did not wait for their erasure: of the simulation",
}


def _check(reports: list[Report], node_count: int) -> None:
    failed = [f"seed {report.seed}: {report.violation}" for report in reports if report.violation]
    replay = f"python -m tests.sim --nodes {node_count} --jobs 1 --lines 400 --seeds SEED"
    assert not failed, "\n".join([*failed, replay])
    acknowledged = sum(report.acknowledged for report in reports)
    elections = sum(report.elections for report in reports)
    print(f"\n{len(reports)} seeds of {node_count} nodes: {acknowledged} acknowledged, {elections} elections")
    assert acknowledged > 10 * len(reports), "too little was acknowledged to show anything"


@pytest.mark.parametrize("seed", KEPT_WITHOUT_BURSTS)
def test_a_seed_that_found_something_before_messages_came_in_bursts_holds(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tests.sim.clients.ordered.BURST_COUNT", 0)
    _check([run_seed(seed, 3)], 3)


@pytest.mark.parametrize("seed", KEPT)
def test_a_seed_that_found_something_holds(seed: int) -> None:
    _check([run_seed(seed, 3)], 3)


@pytest.mark.parametrize("seed", KEPT_THAT_FORM_LATE)
def test_a_seed_whose_cluster_forms_late_and_acknowledges_little_holds(seed: int) -> None:
    assert not run_seed(seed, 3).violation


@pytest.mark.parametrize("seed", KEPT_OF_FIVE)
def test_a_seed_of_five_nodes_that_found_something_holds(seed: int) -> None:
    report = run_seed(seed, 5)
    assert not report.violation


@pytest.mark.parametrize(
    ("node_count", "first"), [*((3, first) for first in range(0, 140, 20)), *((5, first) for first in range(0, 40, 10))]
)
def test_nothing_acknowledged_is_lost_in_new_seeds(node_count: int, first: int) -> None:
    count, left_out = (20, TESTED_ALONE) if node_count == 3 else (10, set[int]())
    seeds = [seed for seed in range(BASE + first, BASE + first + count) if seed not in left_out]
    _check(list(run_many(seeds, node_count=node_count, jobs=JOBS)), node_count)


def test_a_majority_commits_while_a_member_stays_away() -> None:
    reports = list(run_many(range(ABSENCE_FROM, ABSENCE_FROM + 9), node_count=3, jobs=JOBS))
    _check(reports, 3)
    assert sum(report.faults.get("absence", 0) for report in reports) >= 3


def test_elections_that_need_every_member_are_found_by_such_a_seed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Membership, "grants_needed", lambda self: len(self.voters))
    assert any("a commit without" in run_seed(seed, 3).violation for seed in range(ABSENCE_FROM, ABSENCE_FROM + 9))


def test_a_seed_gives_the_same_trace_twice_and_under_another_hash_seed() -> None:
    digests = {run_seed(BASE, 3).digest}
    for hash_seed in ("1", "77"):
        done = subprocess.run(
            [sys.executable, "-m", "tests.sim", "--seeds", str(BASE), "--jobs", "1", "--trace"],
            env={**os.environ, "PYTHONHASHSEED": hash_seed, "COLUMNS": "200"},
            cwd=ROOT,
            capture_output=True,
            text=True,
            check=True,
        )
        digests |= {line.split()[-1] for line in done.stdout.splitlines() if line.startswith("seed ")}
    assert len(digests) == 1


def test_seeds_with_publishers_of_batches_acknowledge_batches() -> None:
    reports = [run_seed(seed, 3) for seed in BATCH_SEEDS]
    _check(reports, 3)
    assert sum(report.batches for report in reports) > 20


def test_seeds_with_topics_that_do_not_keep_everything_trim_messages() -> None:
    reports = [run_seed(seed, 3) for seed in KEEPER_SEEDS]
    _check(reports, 3)
    assert sum(report.trimmed for report in reports) > 50


def test_seeds_with_two_releases_forward_messages_once_all_nodes_know_how() -> None:
    reports = [run_seed(seed, 3) for seed in UPGRADE_SEEDS]
    _check(reports, 3)
    assert all(report.faults["other_release"] >= 3 for report in reports)
    assert sum(report.forwarded for report in reports) > 5


def test_seeds_with_consumers_as_resources_lease_messages_and_let_consumers_expire() -> None:
    reports = [run_seed(seed, 3) for seed in ORDER_SEEDS]
    _check(reports, 3)
    assert sum(report.leases for report in reports) > 200
    assert sum(report.expired for report in reports) > 2
