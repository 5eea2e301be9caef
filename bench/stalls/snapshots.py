"""The steps of a leader that sends the large states as a snapshot, and of the members that install it."""

import shutil

from bench.falconq import ROOT
from bench.stalls.node import MeasuredNode, MeteredProcess
from tests.cluster.support.processes import free_ports
from tests.cluster.support.waiting import until

SHORT_JOURNAL = {"journal_keep_entries": 1, "flush_entries": 20}
"""With these settings, a member that misses a few entries needs a snapshot."""
PATIENCE_S = 600


async def install_snapshots(node: MeasuredNode) -> None:
    """Lets two members join, and one of them replace its state. Afterwards the node is alone again."""
    leader, names = node.process, ("n1", "m2", "m3")
    peers, secret = dict(zip(names, free_ports(3), strict=True)), {"cluster_secret": node.secret}
    members = [
        MeteredProcess(name, leader.directory, port, peers[name], peers, secret | SHORT_JOURNAL)
        for name, port in zip(names[1:], free_ports(2), strict=True)
    ]
    usual, leader.raft_port, leader.peers = leader.settings, peers["n1"], {"n1": peers["n1"]}

    async def restart(settings: dict[str, object]) -> None:
        leader.kill()
        leader.settings = settings
        await node.start()

    async def cut_journal() -> None:
        for _ in range(100):
            await node.call("POST", "/v1/topics/snapshots/messages", {"message": "job"})

    async def install(member: MeteredProcess) -> None:
        async def has_installed() -> bool:
            assert member.is_running, member.log_tail()
            return member.log.read_text().count("snapshot_installed") > before and await node.is_ready(member)

        before = member.log.read_text().count("snapshot_installed") if member.log.exists() else 0
        member.start(PYTHONPATH=str(ROOT))
        await until(f"{member.name} has installed a snapshot", has_installed, timeout=PATIENCE_S)
        await cut_journal()

    try:
        with node.period("a leader's start with a short journal"):
            await restart(usual | SHORT_JOURNAL)
            await cut_journal()
        for member in members:
            with node.period(f"a snapshot for the empty member {member.name}"):
                added = {"id": member.name, "address": f"127.0.0.1:{member.raft_port}"}
                await node.call("POST", "/v1/cluster/members", added)
                await install(member)
        with node.period("a snapshot that replaces all states"):
            members[-1].kill()
            await restart(usual | SHORT_JOURNAL)  # The earlier transfers would keep the journal for a while.
            await cut_journal()
            await install(members[-1])
        with node.period("the members' removal after the snapshots"):
            for member in members:
                await node.call("DELETE", f"/v1/cluster/members/{member.name}")
                await until(f"{member.name} has left", lambda each=member: _has_ended(each), timeout=PATIENCE_S)
            await restart(usual)
    finally:
        for member in members:
            member.kill()
            shutil.rmtree(member.data, ignore_errors=True)


async def _has_ended(member: MeteredProcess) -> bool:
    return not member.is_running
