"""The scenario of cluster/disks/test_rejoining.py on disks of 1 GiB, where a compaction could exceed the reserve.

The disks take 3 GiB of memory. Run it with `.ci/run large-disks`.
"""

from collections.abc import Callable

import pytest

from tests.cluster.conftest import http, make_cluster, mounted
from tests.cluster.disks.test_rejoining import drain_and_rejoin
from tests.cluster.support.harness import Cluster

__all__ = ["http", "make_cluster", "mounted"]


@pytest.mark.root
async def test_full_disks_of_a_gibibyte_are_drained_out_of_order_and_a_follower_rejoins(
    make_cluster: Callable[..., Cluster], mounted: Callable[..., None]
) -> None:
    await drain_and_rejoin(make_cluster(), mounted, mebibytes=1024)
