"""A node without peers loses nothing that it has acknowledged, whatever its disk does."""

from dataclasses import replace

import pytest

from tests.sim.kinds import draw_profile
from tests.sim.run import run_seed
from tests.sim.world.disk_speed import DiskSpeed

CLIENTS = ["producers", "long_polls", "leases"]
FAULTS = ["crash_inside", "power_loss", "pause", "slow_disk", "hung_disk", "failing_sync"]
FAST_DISK = DiskSpeed(step_us=50, jitter_us=300, slow_share=0.01, slow_us=20_000)

pytestmark = pytest.mark.rule("P2", "P7")


@pytest.mark.parametrize("seed", range(1, 5))
def test_a_sole_voter_survives_faults_in_its_syncs(seed: int) -> None:
    profile = draw_profile(seed, [*CLIENTS, *FAULTS])
    faults = dict.fromkeys(FAULTS, 3000)
    profile = replace(profile, nodes=("n1",), disk=FAST_DISK, faults=faults, chaos_ms=6000, segment_bytes=256 * 1024)
    report = run_seed(seed, profile)
    assert not report.violation
    assert report.totals["acknowledged"]
