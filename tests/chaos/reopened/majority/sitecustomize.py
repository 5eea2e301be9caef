"""A node that started with this on its path takes for committed, while it leads, what is on its own disk.

So a leader that is cut off acknowledges what is thrown away when it returns.
"""

from falconq_cluster.server.raft.driver import RaftDriver

apply = RaftDriver._apply


def hasty(driver: RaftDriver) -> None:
    core = driver.core
    if core.library.leads:
        core.library.commit_index = max(core.library.commit_index, core.journal.synced_index)
    apply(driver)


RaftDriver._apply = hasty  # type: ignore[method-assign, assignment]
