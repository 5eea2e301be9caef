"""Records random histories with the hashes that a release computes for them, up to that release's cluster version.

    python -m tests.stored.histories 15

The command writes the file of one version in `RECORDED`, once. It runs this module within that release's tree, so the
operations come from that release's mixed model. Never record them again with later code.
"""

import lzma
import shutil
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

RECORDED = {13: "0.8.0", 14: "0.9.0", 15: "0.10.0"}
"""By cluster version, the release that has recorded its histories."""
SEEDS = range(1, 37)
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


def archive_of(version: int) -> Path:
    return Path(__file__).with_name(f"histories-{version}.xz")


def read(version: int) -> list[History]:
    return msgspec.msgpack.decode(lzma.decompress(archive_of(version).read_bytes()), type=list[History])


def record() -> Iterator[History]:
    from tests.unit.server.machine.mixed import limited, retried, run, timed, whole_flows  # noqa: PLC0415

    run.SMALL_CONSTANTS = ()  # A node has the real sizes of pages.
    special = run.ExpiringRun, run.FlowRun, run.UniqueRun, run.StragglerRun, run.ScheduleRun, run.OutcomeRun
    upgraded = run.KeepingRun, run.UpgradedFlowRun, limited.UpgradedKeyLimitRun
    latest = whole_flows.WholeFlowRun, whole_flows.UpgradedWholeFlowRun, retried.RetriedRun, timed.TimedRun
    kinds = *special, *upgraded, *latest, limited.KeyLimitRun, run.Run, run.Run
    for seed in SEEDS:
        each = kinds[seed % len(kinds)](seed)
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
    from tests.history import export  # noqa: PLC0415 (only this tree needs them)
    from tools.release import RELEASES  # noqa: PLC0415

    version = int(sys.argv[1])
    with TemporaryDirectory() as directory:
        tree = export(RELEASES[RECORDED[version]], Path(directory), "falconq_cluster", "tests")
        copy = shutil.copy(__file__, tree / "record.py")
        subprocess.run([sys.executable, copy, "--into", archive_of(version)], env={}, check=True)


if __name__ == "__main__":
    main()
