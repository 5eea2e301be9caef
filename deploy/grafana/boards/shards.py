"""How the load is divided between the shards, and whether they hear from the first one."""

from deploy.grafana.board import Board
from deploy.grafana.panels import Panel, highest, of, rate

LOAD = [
    Panel(
        "Published",
        {"{{shard}}": rate("falconq_published_messages_total", "shard")},
        "If a shard is far busier than the others, move some of its families.",
        "ops",
        alerts=("FalconQOverloaded",),
    ),
    Panel(
        "CPU of the busiest member",
        {
            "{{shard}}": f"max by (shard) (rate({of('process_cpu_seconds_total')}[$__rate_interval])"
            f" * on (namespace, instance) group_left (shard) {of('falconq_node_is_ready')})"
        },
        "A node uses about one core at most, so a shard near 100% is at its limit.",
        "percentunit",
        alerts=("FalconQOverloaded",),
    ),
    Panel(
        "Store",
        {"{{shard}}": highest("falconq_store_size_bytes", "shard")},
        "A backup copies the whole store, so it takes longer as this grows.",
        "bytes",
        alerts=("FalconQDiskLow",),
    ),
    Panel(
        "Relayed requests",
        {"{{home}} {{outcome}}": f"{rate('falconq_relayed_requests_total', 'home, outcome')} or on () vector(0)"},
        "Clients that go to the home directly save this work. Outcomes other than responded mean trouble at that home.",
        "reqps",
        alerts=("FalconQShardMissing",),
    ),
]
DIRECTORY = [
    Panel(
        "Age of the directory's copy",
        {"{{shard}}": f"min by (shard) ({of('falconq_directory_copy_age_seconds')})"},
        "It is normally below three seconds.",
        "s",
        alerts=("FalconQDirectoryCopyOld",),
    ),
    Panel(
        "Families paused by a move",
        {"{{shard}}": highest("falconq_families_moving", "shard")},
        "There are none, except for a moment at the end of a move.",
        alerts=("FalconQFamiliesPaused",),
    ),
    Panel(
        "Families on their way to another shard",
        {"{{state}}": highest("falconq_family_moves", "state")},
        "A failed move stays until it is aborted or begun again.",
        alerts=("FalconQMoveFailing",),
    ),
]
BOARD = Board("shards", "FalconQ: shards", {"Load": LOAD, "Directory": DIRECTORY})
