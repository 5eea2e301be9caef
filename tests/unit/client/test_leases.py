"""The bookkeeping of a worker's leases."""

from falconq_cluster.client.answers import FailedLease, Settled
from falconq_cluster.client.workers.leases import Leases, Source


def test_leases_that_fail_for_the_same_reason_share_one_warning(caplog):
    leases, source, ids = Leases(30_000), Source("jobs", "workers"), [f"0.{offset}.ab" for offset in range(300)]
    leases.hold(source, ids)
    leases.acknowledge(source, ids)
    failed = [FailedLease(each, "lease_lost", "expired" if each != ids[-1] else "purged") for each in ids]

    leases.complete(leases.next_request(), Settled(0, failed))

    assert caplog.messages == [
        "A message of topic jobs may be redelivered (and 298 more): expired",
        "A message of topic jobs may be redelivered: purged",
    ]
