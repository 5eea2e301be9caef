"""The Raft group: who leads, how the log gets on all disks, and what had to be repaired."""

from functools import partial

from deploy.grafana import panels
from deploy.grafana.board import Board, Choice
from deploy.grafana.panels import Panel

CHOSEN = ',shard=~"$shard"'
of = partial(panels.of, more=CHOSEN)
quantile = partial(panels.quantile, more=CHOSEN)
rate = partial(panels.rate, more=CHOSEN)
total = partial(panels.total, more=CHOSEN)


def grown(metric: str) -> str:
    return f"sum by (instance) (increase({of(metric)}[$__rate_interval]))"


LEADERSHIP = [
    Panel(
        "Who leads",
        {"{{instance}}": of("falconq_raft_is_leader")},
        "One node of each shard is at 1. During a change writes wait for up to a second.",
        alerts=("FalconQNoLeader", "FalconQLeaderChanges"),
    ),
    Panel(
        "Elections",
        {"{{instance}}": grown("falconq_raft_elections_total")},
        "Started by this node, because it heard nothing of a leader. Always the same one: look at its network.",
        alerts=("FalconQLeaderChanges",),
    ),
    Panel(
        "Connected members",
        {"{{instance}}": of("falconq_raft_connected_peers")},
        "All others: 2 of 3, or 4 of 5.",
        alerts=("FalconQQuorumCritical", "FalconQNodeDown", "FalconQMemberMissing"),
    ),
    Panel(
        "Terms",
        {"{{instance}}": of("falconq_raft_current_term")},
        "All nodes of a shard have the same term. Each election begins a new one.",
        alerts=("FalconQLeaderChanges",),
    ),
]
LOG = [
    Panel(
        "Log entries committed",
        {"{{shard}}": f"max by (shard) (rate({of('falconq_raft_commit_index')}[$__rate_interval]))"},
        "Messages that arrive together share an entry, so there are fewer than messages.",
        "ops",
        alerts=("FalconQNoLeader",),
    ),
    Panel(
        "Entries behind",
        {
            "{{instance}}": f"max by (instance) (max by (shard) ({of('falconq_raft_commit_index')})"
            f" - on (shard) group_right () {of('falconq_raft_applied_index')})"
        },
        "What a node has still to apply. Until then it shows old data. Some hundred under load are normal.",
        alerts=("FalconQNodeLags",),
    ),
    Panel(
        "Operations in a command",
        {
            "operations": f"{total('falconq_broker_operations_total')}"
            f" / clamp_min({total('falconq_broker_commands_total')}, 1)"
        },
        "It rises with load, which makes each operation cheaper.",
        alerts=("FalconQOverloaded",),
    ),
    Panel(
        "Log time minus the node's clock",
        {"{{instance}}": of("falconq_raft_log_time_skew_seconds")},
        "Near 0. If one node differs, its clock is wrong; if all do, the leader's was.",
        "s",
        alerts=("FalconQLogTimeDiffers",),
    ),
]
JOURNAL = [
    Panel(
        "How long a sync takes",
        {
            "{{instance}} half": quantile(0.5, "falconq_journal_sync_seconds", "instance, "),
            "{{instance}} 99 %": quantile(0.99, "falconq_journal_sync_seconds", "instance, "),
        },
        "Every publish waits for one on a majority. From 0.8 s on a leader steps down.",
        "s",
        alerts=("FalconQSyncSlow",),
    ),
    Panel(
        "Syncs",
        {"{{instance}}": rate("falconq_journal_syncs_total", "instance")},
        "What arrives during a sync shares the next one.",
        "ops",
        alerts=("FalconQSyncSlow",),
    ),
    Panel(
        "Journal",
        {"{{instance}}": of("falconq_journal_size_bytes")},
        "Up to `journal_bytes_max`, and several times as much while a member gets the whole store.",
        "bytes",
        alerts=("FalconQDiskLow",),
    ),
    Panel(
        "Linearizable reads, and queries to the leader for them",
        {
            "reads": total("falconq_broker_linearizable_reads_total"),
            "queries": total("falconq_broker_read_rounds_total"),
        },
        "Reads that arrive together share a query.",
        "ops",
        alerts=("FalconQNoLeader",),
    ),
]
REPAIRS = [
    Panel(
        "Snapshots",
        {
            "{{instance}} sent": grown("falconq_raft_sent_snapshots_total"),
            "{{instance}} installed": grown("falconq_raft_installed_snapshots_total"),
        },
        "A member that was away too long, or has a new disk, gets the whole store. Otherwise none.",
        alerts=("FalconQNodeLags",),
    ),
    Panel(
        "Commands sent again",
        {
            "times resent": total("falconq_broker_rewinds_total"),
            "already in the log": total("falconq_broker_repeats_total"),
        },
        "After a change of leader. The log takes each of them once.",
        "ops",
        alerts=("FalconQLeaderChanges",),
    ),
    Panel(
        "Pauses for compaction",
        {"{{instance}}": grown("falconq_store_intake_pauses_total")},
        "The leader accepts nothing until its store has compacted. Often: the disk is too slow for this load.",
        alerts=("FalconQSyncSlow", "FalconQOverloaded"),
    ),
    Panel(
        "Refused second processes",
        {"{{instance}}": grown("falconq_raft_refused_processes_total")},
        "None. Two processes say that they are the same member.",
        alerts=("FalconQTwoProcesses",),
    ),
]
BOARD = Board(
    "raft",
    "FalconQ: Raft",
    {"Leadership": LEADERSHIP, "Log": LOG, "Journal": JOURNAL, "Repairs": REPAIRS},
    (Choice("shard", "Shard", "falconq_raft_current_term"),),
)
