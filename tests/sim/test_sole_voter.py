"""A node without peers syncs small entries on its loop, and still loses nothing that it has acknowledged."""

from dataclasses import replace

import pytest

from tests.sim.kinds import draw_profile
from tests.sim.run import Report, run_seed
from tests.sim.world.disk_speed import DiskSpeed
from tests.sim.world.disk_worker import SimDiskWorker

CLIENTS = ["producers", "long_polls", "leases"]
FAULTS = ["crash_inside", "power_loss", "pause", "slow_disk", "hung_disk", "failing_sync"]
FAST_DISK = DiskSpeed(step_us=50, jitter_us=300, slow_share=0.01, slow_us=20_000)

pytestmark = pytest.mark.rule("P2", "P7")


def run(seed: int, nodes: tuple[str, ...] = ("n1",)) -> Report:
    profile = draw_profile(seed, [*CLIENTS, *FAULTS])
    faults = dict.fromkeys(FAULTS, 3000)
    profile = replace(profile, nodes=nodes, disk=FAST_DISK, faults=faults, chaos_ms=6000, segment_bytes=256 * 1024)
    return run_seed(seed, profile)


@pytest.fixture
def syncs_on_loop(monkeypatch: pytest.MonkeyPatch) -> list[object]:
    run_now, syncs = SimDiskWorker.run_now, []
    monkeypatch.setattr(SimDiskWorker, "run_now", lambda disk, steps: syncs.append(None) or run_now(disk, steps))
    return syncs


@pytest.mark.parametrize("seed", range(1, 5))
def test_a_sole_voter_survives_faults_in_its_syncs_on_the_loop(seed: int, syncs_on_loop: list[object]) -> None:
    report = run(seed)
    assert not report.violation
    assert syncs_on_loop
    assert report.totals["acknowledged"]


def test_a_member_of_a_cluster_never_syncs_on_its_loop(syncs_on_loop: list[object]) -> None:
    assert not run(1, ("n1", "n2", "n3")).violation
    assert not syncs_on_loop


def test_the_simulation_notices_a_sync_on_the_loop_that_is_left_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(SimDiskWorker, "run_now", lambda _disk, steps: steps[0]())
    assert any(run(seed).violation for seed in range(1, 10))
