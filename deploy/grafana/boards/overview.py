"""Is the cluster well, and what goes through it?"""

from deploy.grafana.board import Board
from deploy.grafana.panels import PUBLISHES, Panel, highest, largest, of, of_all_shards, quantile, rate, total

MEMBERS = highest("falconq_raft_configured_members", "shard")
CLUSTER = [
    Panel(
        "Leaders",
        {"{{shard}}": f"sum by (shard) ({of('falconq_raft_is_leader')})"},
        "One in each shard. For a moment there may be none, or an old one that has not noticed.",
        alerts=("FalconQNoLeader",),
        colours=((0, "red"), (1, "green"), (2, "orange")),
    ),
    Panel(
        "Members",
        {"{{shard}}": MEMBERS},
        "Of three members the cluster can do without one, of five without two.",
        alerts=("FalconQQuorumCritical",),
        colours=((0, "text"),),
    ),
    Panel(
        "Members that are not ready",
        {"{{shard}}": f"{MEMBERS} - sum by (shard) ({of('falconq_node_is_ready')})"},
        "None. They are down, or run and do not serve; the answer of their /readyz says why.",
        alerts=("FalconQNodeDown", "FalconQNodeNotReady"),
        colours=((0, "green"), (1, "orange"), (2, "red")),
    ),
    Panel(
        "Leader changes within an hour",
        {
            "{{shard}}": f"max by (shard) (max_over_time({of('falconq_raft_current_term')}[1h]))"
            f" - min by (shard) (min_over_time({of('falconq_raft_current_term')}[1h]))"
        },
        "A few after a restart. Frequent ones point to a slow disk, network or processor.",
        alerts=("FalconQLeaderChanges",),
        colours=((0, "green"), (4, "orange")),
    ),
]
MESSAGES = [
    Panel(
        "Published, by priority",
        {"{{priority}}": rate("falconq_published_messages_total", "priority")},
        "Messages that were acknowledged.",
        "ops",
        alerts=("FalconQPublishesFail",),
    ),
    Panel(
        "Delivered, by priority",
        {"{{priority}}": rate("falconq_delivered_messages_total", "priority")},
        "Each consumer of a topic counts, so this may be several times what is published.",
        "ops",
        alerts=("FalconQLagGrows",),
    ),
    Panel(
        "In flight",
        {"messages": of_all_shards("falconq_held_messages")},
        "Leased to workers, or waiting for redelivery; at most `held_max`.",
        alerts=("FalconQLagGrows",),
    ),
    Panel(
        "Moved to dead letters",
        {"messages": total("falconq_dead_letters_total")},
        "Workers failed at these as often as the topic allows, or rejected them. "
        "`falconq job list TOPIC --status dead` has the reasons.",
        "ops",
        alerts=("FalconQLagGrows",),
    ),
]
CONSUMERS = [
    Panel(
        "Messages left",
        {
            "{{topic}} {{consumer}} {{priority}}": largest(
                highest("falconq_consumer_lag_messages", "topic, consumer, priority")
            )
        },
        "The largest ones. A consumer that keeps up comes back to 0; one that only rises needs more workers.",
        alerts=("FalconQLagGrows", "FalconQLagNotShown"),
    ),
    Panel(
        "How long the oldest of them waits",
        {
            "{{topic}} {{consumer}} {{priority}}": largest(
                highest("falconq_consumer_oldest_age_seconds", "topic, consumer, priority")
            )
        },
        "The largest ones. Low priorities wait for higher ones; if high ones wait as well, workers are missing.",
        "s",
        alerts=("FalconQLagGrows",),
    ),
]
PUBLISHING = [
    Panel(
        "Requests, by status",
        {"{{status}}": rate("falconq_http_requests_total", "status")},
        "4xx are requests that were refused for a reason, 5xx are failures of the cluster.",
        "reqps",
        alerts=("FalconQRequestsFail",),
    ),
    Panel(
        "How long a publish takes",
        {
            "half": quantile(0.5, "falconq_http_latency_seconds", more=PUBLISHES),
            "99 %": quantile(0.99, "falconq_http_latency_seconds", more=PUBLISHES),
        },
        "At least one sync on a majority of disks. The board Requests has more.",
        "s",
        alerts=("FalconQPublishesSlow",),
        has_traces=True,
    ),
]
DISKS = [
    Panel(
        "How long a sync takes, 99 %",
        {"{{instance}}": quantile(0.99, "falconq_journal_sync_seconds", "instance, ")},
        "Every publish waits for one on a majority. From 0.8 s on a leader steps down.",
        "s",
        alerts=("FalconQSyncSlow",),
    ),
    Panel(
        "Free space",
        {"{{instance}}": f"{of('falconq_disk_free_bytes')} / {of('falconq_disk_size_bytes')}"},
        "It falls as topics grow, on all members alike. Before it is used up, new messages are refused.",
        "percentunit",
        alerts=("FalconQDiskLow", "FalconQDiskFillsSoon"),
    ),
]
BOARD = Board(
    "overview",
    "FalconQ: overview",
    {"Cluster": CLUSTER, "Messages": MESSAGES, "Consumers": CONSUMERS, "Requests": PUBLISHING, "Disks": DISKS},
)
