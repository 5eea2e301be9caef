"""Measures three nodes of this broker beside other replicated servers (`make bench`).

What lives here: whose turn it is, and where the tables go.
Rules: every server gets a new directory for each turn, and has the machine for itself. A peer that fails is named and
left out; if our own nodes fail, so does the run.
"""

from __future__ import annotations

import argparse
import os
import platform
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path

from bench.peers.etcd import Etcd
from bench.peers.falconq import (
    COMMIT,
    COMMITTED,
    CONSUME,
    FOLLOWER,
    IN_COMPACT,
    LARGE_BATCHES,
    PULL_ONE,
    ROOT,
    SINGLE_WORKERS,
    STEADY,
    STEADY_PER_SECOND,
    WORKERS,
    FalconQ,
)
from bench.peers.figures import Runs, beside, by_role, clients, medians, picture
from bench.peers.nats import Nats
from bench.peers.rabbitmq import Rabbit
from bench.peers.redis import Redis
from bench.peers.servers import (
    BATCH,
    BATCH_CONNECTIONS,
    BATCHES,
    CONNECTIONS,
    FAILOVER,
    PUBLISH,
    PULL,
    TAKEN,
    Servers,
)

PEERS: dict[str, type[Servers]] = {"nats": Nats, "rabbitmq": Rabbit, "etcd": Etcd, "redis": Redis}
DOCUMENT = ROOT / "docs" / "performance.md"
PICTURE = DOCUMENT.parent / "img" / "peers.svg"
WARM_UP_S = 1.0
BEGIN, END = "<!-- figures: made by `make bench` -->", "<!-- end of figures -->"
OURS = {
    PUBLISH: f"publish, {CONNECTIONS} connections, one message a request",
    BATCHES: f"publish, {BATCH_CONNECTIONS} connections, {BATCH} messages a request",
    BATCHES + IN_COMPACT: "the same, compact",
    LARGE_BATCHES: "the same with messages of 1 KiB, JSON",
    LARGE_BATCHES + IN_COMPACT: "the same, compact",
    PULL: f"pull {TAKEN} and acknowledge the last {TAKEN}, {WORKERS} workers",
    PULL + IN_COMPACT: "the same, compact",
    PULL_ONE: f"pull one and acknowledge the last one, {SINGLE_WORKERS} workers",
    CONSUME: f"consume {TAKEN}, {WORKERS} connections",
    COMMIT: f"pull {COMMITTED} with autoCommit, {WORKERS} connections",
    COMMIT + IN_COMPACT: "the same, compact",
    STEADY: f"publish, {STEADY_PER_SECOND} requests a second",
}


def turn(kind: type[Servers], seconds: float, runs: Runs) -> None:
    """All measurements of new servers."""
    with tempfile.TemporaryDirectory(prefix="falconq-bench-", ignore_cleanup_errors=True) as directory:
        servers = kind(Path(directory))
        found = {}
        try:
            servers.start()
            works = servers.works()
            works[PUBLISH](WARM_UP_S)
            for name, work in works.items():
                found[name] = servers.measure(work, seconds)
                print(
                    f"  {name}: " + ", ".join(f"{key} {value:,.1f}" for key, value in found[name].items()), flush=True
                )
            found[FAILOVER] = {"pause": servers.fail_over()}
            print(f"  {FAILOVER}: {found[FAILOVER]['pause']:,.0f} ms", flush=True)
        finally:
            servers.stop()
    for name, figures in found.items():
        runs[name].append(figures)


def measure(kinds: Sequence[type[Servers]], rounds: int, seconds: float) -> tuple[dict[str, Runs], list[str]]:
    """By title; and what failed, in sentences."""
    found: dict[str, Runs] = {kind.title: defaultdict(list) for kind in kinds}
    failed = []
    for number in range(rounds):
        for kind in kinds:
            began = time.monotonic()
            print(f"round {number + 1} of {rounds}: {kind.title}", flush=True)
            try:
                turn(kind, seconds, found[kind.title])
            except Exception as error:  # (what fails is shown, and the others go on)
                if kind is FalconQ:
                    raise
                failed.append(f"{kind.title} failed in round {number + 1}: {error!r}")
                print(f"  {failed[-1]}", flush=True)
            print(f"  {time.monotonic() - began:.0f} s", flush=True)
    return {title: runs for title, runs in found.items() if runs}, failed


def machine() -> str:
    """What was measured, and on what."""
    commit = subprocess.run(
        ["git", "describe", "--always", "--dirty", "--exclude=*"], cwd=ROOT, capture_output=True, text=True, check=False
    ).stdout.strip()
    model = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    day = time.strftime("%Y-%m-%d", time.gmtime())
    cores = f"{os.cpu_count()} cores" + (f" ({model[1]})" if model else "")
    return f"Commit {commit or 'unknown'}, {day}, {cores}, Python {platform.python_version()}"


def report(found: dict[str, Runs], kinds: Sequence[type[Servers]], head: str) -> str:
    """Both tables, and what an acknowledgement means."""
    servers = {title: medians(runs) for title, runs in found.items()}
    lines = [head, "", beside(servers), "", clients(servers), "", "| | an acknowledged message is |", "|---|---|"]
    lines += [f"| {kind.title} {kind.release()} | {kind.acknowledged} |" for kind in kinds if kind.title in found]
    shown = f"![Rates, processor time, and the pause after the leader was killed](img/{PICTURE.name})"
    return "\n".join([*lines, "", shown, "", by_role(servers[FalconQ.title], OURS, FOLLOWER)])


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m bench.peers", description=__doc__.splitlines()[0] if __doc__ else ""
    )
    parser.add_argument("--seconds", type=float, default=2, help="length of each measurement")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--only", nargs="*", choices=PEERS, default=list(PEERS), help="peers; without a name, none")
    parser.add_argument("--write", action="store_true", help=f"put tables and picture into {DOCUMENT.name}")
    options = parser.parse_args()
    if shutil.which("wrk") is None:
        parser.error("wrk makes the load (Debian: wrk)")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    installed = [PEERS[name] for name in options.only if PEERS[name].release() is not None]
    missing = [PEERS[name].title for name in options.only if PEERS[name] not in installed]
    load = os.getloadavg()[0]
    kinds: list[type[Servers]] = [FalconQ, *installed]
    found, failed = measure(kinds, options.rounds, options.seconds)
    notes = [f"{title} is not installed" for title in missing] + failed
    head = f"{machine()}, load average {load:.1f} before; medians of {options.rounds} turns of {options.seconds:g} s."
    text = report(found, kinds, " ".join([head, *(f"{note}." for note in notes)]))
    print(f"\n{text}")
    if options.write:
        before, _, rest = DOCUMENT.read_text().partition(BEGIN)
        DOCUMENT.write_text(f"{before}{BEGIN}\n{text}\n{END}{rest.partition(END)[2]}")
        PICTURE.write_text(picture({title: medians(runs) for title, runs in found.items()}, ours=FalconQ.title))
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
