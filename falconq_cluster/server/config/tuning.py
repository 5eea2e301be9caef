"""Declares the tuning values: settings for which an operator has no reason to choose another value.

A node accepts them like any other setting, but its help leaves them out. Add none here, because a new tuning value is a
constant beside the code that uses it.
"""

from pydantic import Field

from falconq_cluster.server.config.sources import FromAllSources

KIB = 1024
MIB = 1024 * KIB


class Tuning(FromAllSources):
    """The tuning values of one node."""

    # Storage.
    journal_segment_bytes: int = Field(
        16 * MIB, ge=64 * KIB, description="Size of one journal file; at most 1/128 of the disk."
    )
    journal_cache_bytes: int = Field(
        64 * MIB,
        ge=MIB,
        description="Memory for journal entries that are not applied yet, or that a follower still needs.",
    )
    journal_keep_entries: int = Field(
        10_000, ge=1, description="Entries that stay in the journal after a flush, for followers that lag."
    )
    flush_entries: int = Field(50_000, ge=1, description="Applied entries after which the journal is cut.")
    snapshot_chunk_bytes: int = Field(256 * KIB, ge=4 * KIB, le=4 * MIB, description="Snapshot bytes per frame.")

    # Connections between nodes.
    frame_bytes_max: int = Field(
        24 * MIB, ge=20 * MIB, description="Largest frame between nodes; a larger one closes the connection."
    )
    outbound_bytes_max: int = Field(
        64 * MIB, ge=32 * MIB, description="Bytes queued for one peer before it is disconnected."
    )
    alone_wait_ms: int = Field(
        3000,
        ge=0,
        description="How long an empty node that lists only itself in `peers` waits before it forms a cluster. If it "
        "has lost its disk, members that had joined it find it meanwhile.",
    )
    leader_fallback_ms: int = Field(
        1000, ge=200, description="A leader that hears from no majority for this long steps down."
    )
    handshake_timeout_ms: int = Field(3000, ge=100, description="Time for a connection between nodes to authenticate.")
    connect_timeout_ms: int = Field(
        1000, ge=50, description="Time for resolving a peer's name, and for connecting to it."
    )
    peer_idle_timeout_ms: int = Field(
        3000, ge=500, description="A connection between nodes that is silent for this time is closed."
    )
    cut_off_wait_ms: int = Field(
        350,
        ge=50,
        description="A node that misses its leader or its followers, and gets no answer from a majority for this long, "
        "ends all waits with 503 or 504.",
    )

    # Broker.
    command_operations_max: int = Field(500, ge=1, le=1000, description="Operations in one log entry.")
    outstanding_commands_max: int = Field(8, ge=1, description="Commands of this node that are not applied yet.")
    outstanding_bytes_max: int = Field(
        16 * MIB,
        ge=4 * MIB,
        le=32 * MIB,
        description="Bytes of this node's commands that are not applied yet; at most 1/128 of the disk.",
    )
    merge_count_max: int = Field(256, ge=1, le=10_000, description="Messages that share one record batch.")
    merge_bytes_max: int = Field(
        64 * KIB, ge=KIB, le=MIB, description="Bytes of the messages that share one record batch."
    )
    flow_polls_percent: int = Field(
        10, ge=1, le=100, description="Share of a node's time for counting the steps of large flows for their polls."
    )
    index_waits_max: int = Field(10_000, ge=1, description="Requests that wait for an index (429 beyond it).")
    fresh_wait_ms: int = Field(
        1000,
        ge=0,
        description="How long a request waits to catch up with the leader before it uses what the node has. An empty "
        "or negative response waits at least no_leader_wait_ms, and then becomes a 503.",
    )
    expiry_allowance_ms: int = Field(
        250, ge=0, description="Time that an operation stays valid after its client's deadline, because clocks differ."
    )
    resend_ms: int = Field(1000, ge=50, description="Commands without progress for this time are sent again.")
    open_retry_ms: int = Field(500, ge=50, description="Wait before a node retries opening its session.")
    trim_interval_ms: int = Field(
        20,
        ge=1,
        description="Shortest time between two commands that erase up to 500 keys of removed messages each, or end "
        "what has expired.",
    )

    # Gateway.
    client_probes_per_second: int = Field(
        200, ge=1, description="About how often all waiting clients together may probe /livez each second."
    )
    heavy_requests_max: int = Field(
        8,
        ge=1,
        le=1000,
        description="Batches and large reads that one iteration of the event loop works on; others wait.",
    )
    full_gc_interval_ms: int = Field(
        900_000,
        ge=1000,
        description="Shortest time between two full garbage collections of a node that grows.",
    )
    request_work_ms_max: int = Field(
        10, ge=1, description="Time that one iteration of the event loop gives to requests; others wait for the next."
    )
    history_series_max: int = Field(
        1000, ge=0, le=100_000, description="Busy topics and consumers that have their own 15 minutes of rates."
    )
    watchers_max: int = Field(64, ge=0, description="Open streams of the overview and of cluster events on a node.")
