"""What journal and store cost one node for the same messages, by LevelDB's settings and with the payload left out.

Rules:
- Journal, machine and store are the real ones, in this process; nothing else of a node runs.
- Bytes are those handed to the kernel, with all merges that the load causes. They do not depend on the device.
"""

from __future__ import annotations

import random
import re
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from statistics import median
from typing import Any

from bench.peers.servers import MESSAGE_BYTES, texts
from falconq_cluster.machine.commands.append import Append
from falconq_cluster.machine.commands.codec import Command, encode_command, encode_entry
from falconq_cluster.machine.format import keys
from falconq_cluster.machine.format.records import pack_record
from falconq_cluster.machine.machine import Machine
from falconq_cluster.raft.core import RaftTimes
from falconq_cluster.raft.journal.journal import Journal
from falconq_cluster.storage.files import RealFileSystem
from falconq_cluster.storage.leveldb import LevelStore

MIB = 1024 * 1024
RUNS, MESSAGES, PER_BATCH, PER_ENTRY, READS = 3, 1_000_000, 125, 8, 2000
QUIET_S = 0.25
POINTER = bytes(20)
"""Segment, position and length."""
VARIANTS: dict[str, dict[str, Any]] = {
    "the defaults": {},
    "the same over 8 topics": {"topics": PER_ENTRY},
    "write buffer of 4 MiB": {"write_buffer_bytes": 4 * MIB},
    "write buffer of 64 MiB": {"write_buffer_bytes": 64 * MIB},
    "tables of 16 MiB": {"table_bytes": 16 * MIB},
    "blocks of 64 KiB": {"block_bytes": 64 * 1024},
    "compression": {"is_compressed": True},
    "payload only in the journal": {"has_payload": False},
}


def written_bytes() -> int:
    return int(re.findall(r"wchar: (\d+)", Path("/proc/self/io").read_text())[0])


def write(journal: Journal, store: LevelStore, topics: int, messages: int, *, has_payload: bool) -> None:
    machine, made = Machine.load(store), [pack_record(text.encode()) for text in texts(PER_BATCH * PER_ENTRY)]
    appends = [
        Append(0, f"t{at % topics}", 0, 0, PER_BATCH, b"".join(made[at::PER_ENTRY]), may_create=True)
        for at in range(PER_ENTRY)
    ]
    entry = encode_entry(encode_command(Command("", 0, 0, list(appends))), 1, 1)
    for index in range(1, messages // len(made) + 1):
        journal.add(entry, index, 1)
        job = journal.begin_sync()
        for step in (*job.steps, *job.cleanup):
            step()
        journal.end_sync(job)
        changes = machine.apply(index, 1, entry).changes
        if not has_payload:
            changes = [(key, POINTER if key.startswith(keys.BATCH) else value) for key, value in changes]
        store.write(changes)
        if has_payload and journal.bytes_on_disk > RaftTimes().journal_bytes_max:
            store.flush()
            journal.cut_front(index)
    store.flush()


def run(messages: int, *, topics: int = 1, has_payload: bool = True, **settings: Any) -> tuple[float, ...]:
    """Bytes for a byte of payload; µs a message of all threads; µs to read a batch."""
    with tempfile.TemporaryDirectory(prefix="falconq-costs-") as directory:
        journal = Journal.open(RealFileSystem(), f"{directory}/journal", node_id="n1", disk_id="d1")
        store = LevelStore.open(f"{directory}/store", **settings)
        before, began, seen = written_bytes(), time.process_time(), 0
        write(journal, store, topics, messages, has_payload=has_payload)
        while seen != (seen := written_bytes()):
            time.sleep(QUIET_S)
        spent = time.process_time() - began
        wanted = random.Random(1).choices(list(store.scan_keys(keys.BATCH, b"\x21")), k=READS)
        began = time.thread_time()
        for key in wanted:
            store.get(key)
        read = time.thread_time() - began
        store.close()
        journal._destroy()  # noqa: SLF001 (PySyncObj's name for close)
    return (seen - before) / messages / MESSAGE_BYTES, 1e6 * spent / messages, 1e6 * read / READS


def measure(messages: int = MESSAGES, runs: int = RUNS) -> Iterator[str]:
    yield "| variant | bytes written for a byte | µs a message | µs to get a batch's row |"
    yield "|---|---:|---:|---:|"
    turns = [[run(messages, **settings) for settings in VARIANTS.values()] for _ in range(runs)]
    for title, *found in zip(VARIANTS, *turns, strict=True):
        size, cost, read = map(median, zip(*found, strict=True))
        yield f"| {title} | {size:.2f} | {cost:.2f} | {read:.0f} |"
