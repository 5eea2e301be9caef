"""One node: whether it serves, what it does for clients, and what it uses of its machine."""

from deploy.grafana.board import Board, Choice
from deploy.grafana.panels import Panel, of, quantile, rate

THIS = ',instance=~"$instance"'


def this(metric: str) -> str:
    return of(metric, THIS)


STATE = [
    Panel(
        "Takes requests",
        {"{{instance}}": this("falconq_node_is_ready")},
        "1. With 0 the response of its /readyz says why.",
        alerts=("FalconQNodeNotReady", "FalconQNodeDown"),
        colours=((0, "red"), (1, "green")),
    ),
    Panel(
        "Leads",
        {"{{instance}}": this("falconq_raft_is_leader")},
        "A leader has more work than the others: it sends the log to them, and does retention and expiry.",
        alerts=("FalconQNoLeader",),
        colours=((0, "text"), (1, "blue")),
    ),
    Panel(
        "Runs for",
        {"{{instance}}": f"time() - {this('process_start_time_seconds')}"},
        "If nobody restarted it: its last log lines and its exit code say why it ended.",
        "s",
        alerts=("FalconQNodeDown",),
        colours=((0, "orange"), (600, "text")),
    ),
    Panel(
        "Versions in the cluster",
        {"{{version}}": f"count by (version) ({of('falconq_build_info')})"},
        "Nodes by version: two versions during an upgrade, then one.",
        alerts=("FalconQNodeNotReady",),
        colours=((0, "text"),),
    ),
    Panel(
        "Certificates expire in",
        {"{{instance}} {{port}}": f"{this('falconq_certificate_expiry_timestamp_seconds')} - time()"},
        "More than three weeks. Renew the certificate or its CA before then. A node without TLS shows nothing.",
        "s",
        alerts=("FalconQCertificateExpiring",),
        colours=((0, "red"), (21 * 86400, "green")),
    ),
]
CLIENTS = [
    Panel(
        "Where the time of a publish goes, 99 %",
        {"{{stage}}": quantile(0.99, "falconq_publish_stage_seconds", "stage, ", THIS)},
        "Most is `sync`, this node's disk, and `replication`, the other disks and the network. `queue` is overload.",
        "s",
        alerts=("FalconQOverloaded",),
    ),
    Panel(
        "Requests, by lane",
        {"{{lane}}": rate("falconq_http_requests_total", "lane", THIS)},
        "Publishes, pulls and acks should take the fast lane; the general one costs more processor time.",
        "reqps",
        alerts=("FalconQOverloaded",),
    ),
    Panel(
        "Requests, by route",
        {"{{method}} {{route}}": rate("falconq_http_requests_total", "method, route", THIS)},
        "About the same on all nodes, if clients are spread well.",
        "reqps",
        alerts=("FalconQRequestsFail",),
    ),
    Panel(
        "Requests in progress",
        {
            "{{instance}}": this("falconq_http_inflight_requests"),
            "{{instance}} that wait for a message": this("falconq_broker_waiting_polls"),
        },
        "Most are long polls, which cost nothing. At `requests_max` others are refused.",
        alerts=("FalconQOverloaded",),
    ),
    Panel(
        "Client connections",
        {"{{instance}}": this("falconq_http_open_connections")},
        "A client that connects for each request makes this jump, and pays for it with time.",
        alerts=("FalconQRequestsFail",),
    ),
    Panel(
        "Memory of requests",
        {"{{instance}}": this("falconq_http_request_buffer_bytes")},
        "Requests that are arriving or in progress. Near `request_buffer_bytes_max`, further ones get 429.",
        "bytes",
        alerts=("FalconQOverloaded",),
    ),
    Panel(
        "Responses that clients have not read",
        {"{{instance}}": this("falconq_http_unread_bytes")},
        "Near 0. Slow clients and slow networks keep responses in the node's memory.",
        "bytes",
        alerts=("FalconQOverloaded",),
    ),
]
MACHINE = [
    Panel(
        "Stalls of the event loop, 99 %",
        {"{{instance}}": quantile(0.99, "falconq_loop_delay_seconds", "instance, ", THIS)},
        "A few milliseconds. Every request waits as long; from 300 ms on, the others elect a new leader.",
        "s",
        alerts=("FalconQOverloaded",),
    ),
    Panel(
        "Time in the garbage collector",
        {"{{instance}}": rate("falconq_gc_pause_seconds_sum", "instance", THIS)},
        "Near 0. If the loop stalls and this does not rise, the node lacks processor time.",
        "percentunit",
        alerts=("FalconQOverloaded",),
    ),
    Panel(
        "Processor",
        {"{{instance}}": rate("process_cpu_seconds_total", "instance", THIS)},
        "A node uses one core, and a little of a second one for syncs. Near 1, add clients to other nodes.",
        "percentunit",
        alerts=("FalconQOverloaded", "FalconQNodeLags"),
    ),
    Panel(
        "Memory",
        {"{{instance}}": this("process_resident_memory_bytes")},
        "It levels off. The operator's guide says what a node keeps in memory.",
        "bytes",
        alerts=("FalconQNodeDown",),
    ),
    Panel(
        "Open files, of those that it may open",
        {"{{instance}}": f"{this('process_open_fds')} / {this('process_max_fds')}"},
        "Each connection and each table of the store is one.",
        "percentunit",
        alerts=("FalconQRequestsFail",),
    ),
    Panel(
        "How long a sync takes, 99 %",
        {"{{instance}}": quantile(0.99, "falconq_journal_sync_seconds", "instance, ", THIS)},
        "Compare it with the other nodes. From 0.8 s on a leader steps down.",
        "s",
        alerts=("FalconQSyncSlow",),
    ),
    Panel(
        "Free space",
        {"{{instance}}": f"{this('falconq_disk_free_bytes')} / {this('falconq_disk_size_bytes')}"},
        "Before it is used up, new messages are refused.",
        "percentunit",
        alerts=("FalconQDiskLow", "FalconQDiskFillsSoon"),
    ),
    Panel(
        "Size of journal and store",
        {
            "{{instance}} journal": this("falconq_journal_size_bytes"),
            "{{instance}} store": this("falconq_store_size_bytes"),
        },
        "The store has all messages that topics keep. If more than this is used, other files fill the disk.",
        "bytes",
        alerts=("FalconQDiskLow",),
    ),
    Panel(
        "Time since the last check and repair",
        {
            "{{instance}} check": f"time() - ({this('falconq_store_checked_timestamp_seconds')} > 0)",
            "{{instance}} repair": f"time() - ({this('falconq_store_repaired_timestamp_seconds')} > 0)",
        },
        "A node checks its store and journal once a day, and repairs a damaged store from the others.",
        "s",
        alerts=("FalconQStoreDamaged", "FalconQStoreNotChecked"),
    ),
]
BOARD = Board(
    "node",
    "FalconQ: one node",
    {"State": STATE, "Clients": CLIENTS, "Machine": MACHINE},
    (Choice("instance", "Node", "falconq_raft_current_term", has_all=False),),
)
