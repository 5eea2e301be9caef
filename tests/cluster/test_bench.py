"""`make bench` runs: our own part of it, as short as can be."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from bench.peers.falconq import FOLLOWER, IN_COMPACT, FalconQ
from bench.peers.servers import BATCHES, PULL


@pytest.mark.skipif(shutil.which("wrk") is None, reason="wrk makes the load (Debian: wrk)")
def test_our_nodes_are_loaded_measured_and_fail_over(tmp_path: Path) -> None:
    nodes = FalconQ(tmp_path)
    try:
        nodes.start()
        works = nodes.works()
        for name in (BATCHES, PULL + FOLLOWER, BATCHES + IN_COMPACT, PULL + IN_COMPACT):
            figures = nodes.measure(works[name], 1)
            assert figures["rate"] > 0
            assert figures["cost"] > 0
        assert nodes.fail_over() > 0
    finally:
        nodes.stop()
