"""The part of the simulation that `make test` runs: kept seeds, a few short new ones, and reproducibility.

`make prove` runs seeds in bulk. FALCONQ_SIM_BASE moves the range of the new seeds.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections import Counter
from collections.abc import Iterable
from itertools import count, islice
from pathlib import Path

import pytest

from falconq_cluster.raft.membership.membership import Membership
from tests.sim.faults.shares import (
    ABSENCE_FROM,
    HARD_DAYS_FROM,
    POLLER_SEEDS,
    PRODUCER_SEEDS,
    SQS_SEEDS,
    TENANT_SEEDS,
    profile_at_start,
)
from tests.sim.kept import IN_PROOFS, IN_TESTS, Kept
from tests.sim.run import Report, run_seed

ROOT = Path(__file__).parents[2]
BASE = int(os.environ.get("FALCONQ_SIM_BASE", "1000"))
SHORT_MS = 8000
"""The faults of a short run last this long."""


def _short_runs(seeds: Iterable[int], node_count: int = 3, chaos_ms: int = SHORT_MS) -> list[Report]:
    """Run the seeds and check them."""
    reports = [run_seed(seed, node_count, chaos_ms=chaos_ms) for seed in seeds]
    failed = [f"seed {report.seed}: {report.violation}" for report in reports if report.violation]
    replay = f"python -m tests.sim --nodes {node_count} --chaos-ms {chaos_ms} --lines 400 --seeds SEED"
    assert not failed, "\n".join([*failed, replay])
    return reports


@pytest.mark.parametrize("kept", IN_TESTS, ids=lambda kept: kept.seed)
def test_a_seed_that_found_something_holds(kept: Kept) -> None:
    """This is a short run of the seed's profile; `make prove` runs it in full."""
    _short_runs([kept.seed], kept.node_count)


def test_kept_seeds_still_have_the_faults_and_clients_that_their_findings_need() -> None:
    def has_what_it_needs(kept: Kept) -> bool:
        profile = profile_at_start(kept.seed, kept.node_count)
        return not kept.needs or kept.needs in profile.faults or bool(getattr(profile, kept.needs, False))

    assert [kept for kept in IN_TESTS + IN_PROOFS if not has_what_it_needs(kept)] == []


@pytest.mark.parametrize(("node_count", "first", "seed_count"), [(3, 0, 8), (5, 0, 2)])
def test_nothing_acknowledged_is_lost_in_new_seeds(node_count: int, first: int, seed_count: int) -> None:
    reports = _short_runs(range(BASE + first, BASE + first + seed_count), node_count)
    assert sum(report.acknowledged for report in reports) > 10 * seed_count, "too little was acknowledged"


def test_a_majority_commits_while_a_member_stays_away_or_keeps_a_fault_and_links_are_narrow() -> None:
    reports = _short_runs(range(HARD_DAYS_FROM, HARD_DAYS_FROM + 12), chaos_ms=4000)
    assert {"absence", "handicap", "narrow_link"} <= {fault for report in reports for fault in report.faults}


def test_elections_that_need_every_member_are_found_by_such_a_seed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Membership, "grants_needed", lambda self: len(self.voters))
    reports = (run_seed(seed, 3, chaos_ms=4000) for seed in range(ABSENCE_FROM, ABSENCE_FROM + 20))
    assert any("a commit without" in report.violation for report in reports)


def test_a_seed_gives_the_same_trace_twice_and_under_another_hash_seed() -> None:
    digests = {run_seed(BASE, 3, chaos_ms=SHORT_MS).digest}
    for hash_seed in ("1", "77"):
        done = subprocess.run(
            [sys.executable, "-m", "tests.sim", "--seeds", str(BASE), "--chaos-ms", str(SHORT_MS), "--trace"],
            env={**os.environ, "PYTHONHASHSEED": hash_seed, "COLUMNS": "200"},
            cwd=ROOT,
            capture_output=True,
            text=True,
            check=True,
        )
        digests |= {line.split()[-1] for line in done.stdout.splitlines() if line.startswith("seed ")}
    assert len(digests) == 1


@pytest.mark.parametrize(
    ("clients", "first", "wanted"),
    [
        ("batch_publishers", 1000, {"batches": 20}),
        ("has_keepers", 1015, {"trimmed": 30}),
        ("has_producers", PRODUCER_SEEDS.start, {"produced": 500}),
        ("has_pollers", POLLER_SEEDS.start, {"polled": 100}),
        ("has_tenants", TENANT_SEEDS.start, {"turns": 100}),
        ("has_sqs", SQS_SEEDS.start, {"received": 50}),
        ("has_upgrades", 1414, {"forwarded": 5, "other_release": 6}),
        ("has_orders", 1031, {"leases": 200, "expired": 2}),
    ],
)
def test_seeds_with_these_clients_get_their_work_done(clients: str, first: int, wanted: dict[str, int]) -> None:
    """Clients that were always refused would check nothing. How many seeds it takes shifts with every change."""
    done: Counter[str] = Counter()
    for seed in islice((seed for seed in count(first) if getattr(profile_at_start(seed), clients)), 100):
        [report] = _short_runs([seed])
        done.update({name: report.faults.get(name) or getattr(report, name, 0) for name in wanted})
        if all(done[name] > least for name, least in wanted.items()):
            return
    pytest.fail(f"100 seeds did only {dict(done)}")
