"""Ends a child whose supervisor was killed, and all that the child has started, unless it has ended cleanly.

A child that responds notices by itself that it is an orphan, and finishes its jobs. One that is frozen can't, and
nobody extends its leases any more, so its jobs would run beside their retries. Their leases are left to expire.
"""

import os
import sys
import time

from falconq_cluster.supervisor import processes
from falconq_cluster.supervisor.shared import LINGER_S, POLL_S, Shared

FROZEN_S = 2.0


def main() -> None:
    """Waits while the orphaned child keeps reporting, and then kills it and its subprocesses unless it ended cleanly.

    The arguments are the child's process id, the descriptor of its shared memory, and the mark by which its
    subprocesses are recognised in their environment.
    """
    child_id, reports, mark = int(sys.argv[1]), Shared(int(sys.argv[2])).reports, sys.argv[3]
    try:
        while (report := reports.read()) is not None and not report.must_be_killed:
            if time.monotonic() - report.at > (FROZEN_S if report.exit_code is None else LINGER_S):
                break
            os.kill(child_id, 0)
            time.sleep(POLL_S)
    except ProcessLookupError:
        if (report := reports.read()) is not None and report.has_ended_cleanly:
            return
    processes.kill(child_id, mark)
