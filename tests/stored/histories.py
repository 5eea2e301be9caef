"""Records random histories with the hashes that release 0.8.0 computes for them, for cluster versions up to 13.

    python -m tests.stored.histories

The command wrote `histories-13.xz` once. It runs this file within that release's tree, so the operations come from that
release's mixed model. Never record them again with later code.
"""

import lzma
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import asdict
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import patch

import msgspec

from falconq_cluster.server.machine.limits import MachineLimits
from falconq_cluster.server.machine.machine import Machine
from falconq_cluster.server.machine.operations import topics
from tests.memory_store import MemoryStore

ARCHIVE = Path(__file__).with_name("histories-13.xz")
SEEDS = range(1, 31)
HASH_BYTES = 4
"""A hash depends on all earlier ones, so its first bytes are enough to show the first entry that differs."""


class History(msgspec.Struct):
    seed: int
    limits: dict[str, int]
    """The machine's limits that differ from their defaults."""
    entries: list[bytes]
    hashes: list[bytes]
    """The beginning of the rolling hash after each entry."""

    def replay(self) -> Iterator[Machine]:
        """Yields the machine after each entry."""
        store = MemoryStore()
        machine = Machine.load(store, MachineLimits(**self.limits))
        for index, entry in enumerate(self.entries, start=1):
            with patch.object(topics, "RETENTION_BYTES_MIN", 1):  # The model sets limits of a few bytes.
                store.write(machine.apply(index, 1, entry).changes)
            yield machine


def read() -> list[History]:
    return msgspec.msgpack.decode(lzma.decompress(ARCHIVE.read_bytes()), type=list[History])


def record() -> Iterator[History]:
    from tests.unit.server.machine.mixed import run  # noqa: PLC0415

    run.SMALL_CONSTANTS = ()  # A node has the real sizes of pages.
    special = run.ExpiringRun, run.FlowRun, run.UniqueRun, run.StragglerRun, run.ScheduleRun, run.OutcomeRun
    for seed in SEEDS:
        each = (*special, *[run.Run] * 4)[seed % 10](seed)
        each.run()
        changed = asdict(each.node.limits).items() - asdict(MachineLimits()).items()
        history = History(seed, dict(sorted(changed)), each.node.entries, [])
        history.hashes = [machine.digest[:HASH_BYTES] for machine in history.replay()]
        assert each.node.machine.digest.startswith(history.hashes[-1])
        yield history


def main() -> None:
    if sys.argv[1:2] == ["--into"]:
        with lzma.open(sys.argv[2], "xb") as file:
            file.write(msgspec.msgpack.encode(list(record())))
        return
    from tests.history import RELEASE_0_8_0, export  # noqa: PLC0415 (that release has no such name)

    with TemporaryDirectory() as directory:
        tree = export(RELEASE_0_8_0, Path(directory), "falconq_cluster", "tests")
        copy = tree / "record.py"  # That release has no folder `server/`.
        copy.write_text(Path(__file__).read_text().replace(".server.", "."))
        subprocess.run([sys.executable, copy, "--into", ARCHIVE], env={}, check=True)


if __name__ == "__main__":
    main()
