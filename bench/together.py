"""Measures what it costs that much becomes due at one moment: delayed messages, and leases that end.

What lives here: the figures by `python -m bench.together`.
Rules: the real machine over the real store, in the steps that run on a node's loop: apply an entry, write its changes.
CPU time alone, without what was waited for.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence

from bench.limits import HELD, Bench, cpu_ms, lease, opened
from falconq_cluster.machine.commands.append import AppendMany, Part, ReleaseScheduled
from falconq_cluster.machine.commands.deliver import Settle, SettleItem, SettleKind
from falconq_cluster.machine.commands.topics import SetTopic
from falconq_cluster.machine.format.records import pack_record
from falconq_cluster.machine.settings import TopicSettings

DELAYED = (5_000, 20_000, 80_000)
_PARTS = 400
_DELAY_MS = 60_000


def delayed(count: int) -> tuple[float, float, int]:
    """(CPU microseconds of each message, CPU milliseconds of the longest turn, turns) until all are there."""
    with opened() as bench:
        bench.send(SetTopic(0, "t", 0, is_change=False, given=TopicSettings()))
        part = Part(0, 0, 1, pack_record(b"x" * 256), _DELAY_MS)
        for first in range(0, count, _PARTS):
            bench.send(AppendMany(0, "t", [part] * min(_PARTS, count - first), may_create=False))
        bench.now_ms += _DELAY_MS
        turns_ms: list[float] = []
        while bench.machine.state.delays.count:
            turns_ms.append(bench.send(ReleaseScheduled()))
        return 1000 * sum(turns_ms) / count, max(turns_ms), len(turns_ms)


def leased(count: int) -> list[tuple[str, float]]:
    """What the entries cost, and a look at the consumer, before and after so many leases have ended at one moment."""
    with opened() as bench:
        bench.send(SetTopic(0, "t", 0, is_change=False, given=TopicSettings(in_flight_max=HELD)))
        record = pack_record(b"x") * 500
        for _ in range(count // 500 + 1):
            bench.send(AppendMany(0, "t", [Part(0, 0, 500, record)], may_create=False))
        handed_out_ms = [bench.send(lease("c", 400, n)) for n in range(count // 400)]
        late = [SettleItem(SettleKind.ACK, 0, 0, bytes(16))]
        bench.now_ms += _DELAY_MS
        return [
            ("the longest lease of 400", max(handed_out_ms)),
            ("a look at what may be leased", _look(bench)),
            ("the first entry after all leases have ended", bench.send(Settle(0, "t", "c", late))),
            (
                "the longest lease of 400 after that",
                max(bench.send(lease("c", 400, n)) for n in range(1 << 20, 1 << 20 | 9)),
            ),
            ("a look at what may be leased", _look(bench)),
        ]


def _look(bench: Bench) -> float:
    return cpu_ms(lambda: bench.views.leasable_count("t", "c", 0, bench.now_ms))


def report(counts: Sequence[int] = DELAYED, held: int = HELD) -> None:
    """Both tables."""
    write = sys.stdout.write
    write("\n| delayed, due at one moment | CPU us each | longest turn, CPU ms | turns |\n|---:|---:|---:|---:|\n")
    for count in counts:
        each_us, longest_ms, turns = delayed(count)
        write(f"| {count:,} | {each_us:.1f} | {longest_ms:.1f} | {turns} |\n")
    write(f"\n| {held:,} leases that end at one moment | CPU ms |\n|---|---:|\n")
    for name, spent_ms in leased(held):
        write(f"| {name} | {spent_ms:.2f} |\n")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else "")
    parser.add_argument("--delayed", type=int, nargs="+", default=DELAYED)
    parser.add_argument("--held", type=int, default=HELD)
    given = parser.parse_args()
    report(given.delayed, given.held)


if __name__ == "__main__":
    main()
