"""A member's report about itself, which node/ builds and the cluster's routes show.

Members also send each other their reports, so a new field of `ReportAnswer` needs a default.
"""

from typing import Annotated

import msgspec

from falconq_cluster.server.gateway.declarations import describe


class DiskAnswer(msgspec.Struct, frozen=True, rename="camel"):
    """The file system of a node's data."""

    free_bytes: Annotated[int, describe("Free space, in bytes.")]
    size_bytes: Annotated[int, describe("Size, in bytes.")]


class CheckAnswer(msgspec.Struct, frozen=True, rename="camel"):
    """The background check of a member's store and journal, and the repair of its store."""

    checked_at: Annotated[str | None, describe("End of the last whole pass; null if none.", format="date-time")]
    percent: Annotated[int | None, describe("Progress of the running pass; null if none runs.")]
    repairing: Annotated[bool, describe("Whether the store is damaged, and not replaced yet.")]
    repaired_at: Annotated[str | None, describe("End of the last repair; null if none.", format="date-time")]


class ReportAnswer(msgspec.Struct, frozen=True, rename="camel"):
    """The report that a member sends about itself once a second."""

    age_ms: Annotated[int, describe("Time since the responding node received this, in ms.")]
    started_at: Annotated[str, describe("When the member started.", format="date-time")]
    reasons: Annotated[list[str], describe("Why it accepts no requests; empty if it does.")]
    term: Annotated[int, describe("Its Raft term.")]
    first_index: Annotated[int, describe("First entry in its journal.")]
    last_index: Annotated[int, describe("Last entry in its journal.")]
    commit_index: Annotated[int, describe("Highest log index that it knows to be committed.")]
    applied_index: Annotated[int, describe("Last log index that it has applied.")]
    lags_ms: Annotated[dict[str, int], describe("Each member's replication lag in ms; empty unless it leads.")]
    sync_us: Annotated[int, describe("Mean time of its latest syncs, in microseconds.")]
    loop_delay_us: Annotated[int, describe("Mean delay of its event loop, in microseconds.")]
    waiting_operations: Annotated[int, describe("Operations of its clients that wait to be sent.")]
    journal_bytes: Annotated[int, describe("Size of its journal files.")]
    disk: Annotated[DiskAnswer, describe("File system of its data.")]
    peers: Annotated[list[str], describe("Members that it is connected to.")]
    check: Annotated[CheckAnswer, describe("The check of its data.")]
    admin_address: Annotated[str | None, describe("Its address for operators; null if it has none.")] = None
    host_name: Annotated[str | None, describe("The machine that it runs on; null unless `host_name` is set.")] = None
