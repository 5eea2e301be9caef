"""The part of the simulation that `make test-all` runs: short runs of the kept seeds and of each kind.

The stages `seeds`, `kept-seeds`, `fixed-seeds` and `prove` run whole seeds in bulk.
"""

import os
import subprocess
import sys
from collections import Counter
from dataclasses import replace
from itertools import combinations
from pathlib import Path

import pytest

from falconq_cluster.server.raft.membership.membership import Membership
from tests.sim import __main__ as runner
from tests.sim.coverage_report import OPERATIONS, Coverage
from tests.sim.kept import IN_TESTS, KEPT, Kept
from tests.sim.kinds import KINDS, Kind, draw_kinds, draw_profile
from tests.sim.profiles import QUIET
from tests.sim.run import Report, run_seed

ROOT = Path(__file__).parents[2]
SHORT_MS = 6000
"""The faults of a short run last this long."""
FEATURES = ["leases", "fairness", "ordering", "edits", "delays", "retention", "sqs", "tokens", "forwarding", "outcomes"]


def short_run(seed: int, kinds: list[str] | None = None, chaos_ms: int = SHORT_MS) -> Report:
    report = run_seed(seed, replace(draw_profile(seed, kinds), chaos_ms=chaos_ms))
    only = "" if kinds is None else f" --only {','.join(kinds)}"
    assert not report.violation, f"python -m tests.sim --seeds {seed} --chaos-ms {chaos_ms} --lines 400{only}"
    return report


def test_every_pair_of_kinds_meets_unless_the_table_excludes_it() -> None:
    met = {pair for seed in range(500) for pair in combinations(draw_profile(seed).kinds, 2)}
    excluded = {frozenset((name, other)) for name, kind in KINDS.items() for other in kind.excludes}
    assert {frozenset(pair) for pair in combinations(KINDS, 2) if pair not in met} == excluded


def test_a_new_kind_does_not_change_what_else_a_seed_draws(monkeypatch: pytest.MonkeyPatch) -> None:
    before = [[*draw_kinds(seed), "new"] for seed in range(20)]
    monkeypatch.setitem(KINDS, "new", Kind(1.0, "it is always drawn"))
    assert [draw_kinds(seed) for seed in range(20)] == before


def test_coverage_names_each_kind_and_operation_that_never_ran() -> None:
    coverage = Coverage()
    assert coverage.missing() == [*KINDS, *OPERATIONS]
    kinds, operations = Counter(list(KINDS)), Counter(OPERATIONS)
    kinds["sqs"] = operations["CancelMessage"] = 0
    coverage.add(Report(1, QUIET, kinds=kinds, operations=operations))
    assert coverage.missing() == ["sqs", "CancelMessage"]


def test_a_seed_that_raises_stop_iteration_fails_the_bulk_run_instead_of_ending_it(monkeypatch) -> None:
    monkeypatch.setattr(runner, "run_seed", lambda *_, **__: next(iter(())))
    with pytest.raises(RuntimeError, match=r"crashed: python -m tests\.sim --seeds 7 "):
        runner.Options(None, (), 0, "")((7, False))


@pytest.mark.parametrize("kept", IN_TESTS, ids=lambda kept: kept.seed)
def test_a_kept_seed_passes_a_short_run(kept: Kept) -> None:
    report = run_seed(kept.seed, replace(kept.profile, chaos_ms=8000))
    assert not report.violation, f"python -m tests.sim --kept {kept.seed} --chaos-ms 8000 --lines 400"


def test_kept_seeds_have_the_kinds_that_their_findings_need() -> None:
    for kept in KEPT.values():
        assert {kept.needs, *kept.profile.faults} - {""} <= set(kept.profile.kinds) <= set(KINDS), kept


def test_drawn_seeds_pass_a_short_run() -> None:
    assert sum(short_run(seed).totals["acknowledged"] for seed in range(2, 6)) > 100


@pytest.mark.parametrize(
    ("kinds", "wanted"),
    [
        (["five_nodes", "delays", "keyed_batches"], {"delays": 20, "keyed_batches": 20}),
        (["retention", "edits", "tokens"], {"trimmed messages": 30, "edits": 5, "tokens": 5}),
        (["producers", "long_polls"], {"producers": 300, "long_polls": 100}),
        (["fairness", "sqs", "rolling_upgrade"], {"fair deliveries": 100, "sqs": 50, "rolling_upgrade": 3}),
        (["ordering", "streams"], {"ordering": 200, "streams": 50, "expired consumers": 1}),
        (["schedules", "shared_topics"], {"schedules": 5}),
        (["outcomes"], {"outcomes": 30}),
        (["flows"], {"flows": 5, "answered questions": 2, "questions that timed out": 1}),
        (["full_flows"], {"full_flows": 10}),
        (["logs", "retention", "low_disks"], {"logs": 30, "low_disks": 1}),
        (["pauses"], {"pauses": 20}),
        (["next_release"], {"forwarding": 5, "next_release": 3}),
        (["shards", "shared_topics"], {"shards": 5, "shared_topics": 100}),
        (["cancellations"], {"cancellations": 50, "shards": 5}),
        (["whole_flows"], {"whole_flows": 5, "notices": 1, "yielded keys": 1, "reopened questions": 1}),
        (["narrow_link", "absent_member", "impaired_member"], {"absent_member": 1, "impaired_member": 1}),
    ],
    ids=lambda value: "+".join(value) if isinstance(value, list) else "",
)
def test_these_kinds_get_their_work_done(kinds: list[str], wanted: dict[str, int]) -> None:
    """Clients that were always refused would check nothing. How many seeds it takes shifts with every change."""
    done = Counter[str]()
    for seed in range(1, 50):
        report = short_run(seed, [*kinds, "crash", "leader_isolated"])
        done += report.kinds + report.totals
        if done >= Counter(wanted):
            return
    pytest.fail(f"the seeds did only {dict(done)}")


def test_all_features_are_used_on_the_shared_topics(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in FEATURES:
        monkeypatch.setitem(KINDS, name, replace(KINDS[name], workload=None))  # Their own topics would take long.
    used: set[str] = set()
    for seed in range(1, 20):
        used |= set(short_run(seed, ["shared_topics", *FEATURES, "crash"], chaos_ms=15_000).shared)
        if used == set(FEATURES):
            return
    pytest.fail(f"only {sorted(used)} were used")


def test_an_absent_member_reveals_elections_that_need_every_vote(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Membership, "grants_needed", lambda self: len(self.voters))
    reports = (run_seed(seed, replace(draw_profile(seed, ["absent_member"]), chaos_ms=2000)) for seed in range(20))
    assert any("a commit without" in report.violation for report in reports)


def test_a_seed_gives_the_same_trace_twice_and_under_another_hash_seed() -> None:
    kinds = ["shards", "shared_topics", "fairness", "edits", "tokens", "crash_inside", "partition"]
    options = ["--seeds", "1", "--only", ",".join(kinds), "--chaos-ms", "3000", "--trace"]
    digests = {short_run(1, kinds, chaos_ms=3000).digest}
    for hash_seed in ("1", "77"):
        done = subprocess.run(
            [sys.executable, "-m", "tests.sim", *options],
            env={**os.environ, "PYTHONHASHSEED": hash_seed, "COLUMNS": "200"},
            cwd=ROOT,
            capture_output=True,
            text=True,
            check=True,
        )
        [line] = [line for line in done.stdout.splitlines() if line.startswith("seed ")]
        digests.add(line.split()[-1])
    assert len(digests) == 1
