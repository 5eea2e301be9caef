"""Measures how single publishes grow from one shard to four, and what the relay costs.

A small machine can't give twelve nodes a core each. So cgroups cap every node at the same share of a core, which makes
it a small machine of its own. This needs root. Every shard gets the same number of connections, on all of its members.
"""

import json
import statistics
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import psutil

from bench.compare import in_turns, running
from bench.falconq import FalconQ
from bench.load import request, wrk
from bench.servers import MEMBERS, Figures, Load, texts
from bench.tables import markdown
from falconq_cluster.client import Client
from tests.cluster.support.processes import free_ports

SHARDS, CONNECTIONS = 4, 32
"""The connections are those of each member."""
CORE_SHARE = 0.1
PERIOD_US = 10_000
"""The period is short, because a node that is throttled for long misses heartbeats."""
CGROUPS = Path("/sys/fs/cgroup")
IS_V1 = (CGROUPS / "cpu/cpu.cfs_quota_us").exists()


class Shards(FalconQ):
    """Shards of three members, each in a cgroup of its own. The topic `fN` lives in shard N."""

    def __init__(self, directory: Path, tree: Path, count: int) -> None:
        super().__init__(directory, tree)
        self._http = [free_ports(len(MEMBERS)) for _ in range(count)]
        self._cgroups: list[Path] = []

    def start(self) -> None:
        between = [free_ports(len(MEMBERS)) for _ in self._http]
        for shard, ports in enumerate(self._http):
            peers = ",".join(f"n{member}=127.0.0.1:{port}" for member, port in enumerate(free_ports(len(MEMBERS))))
            for member in MEMBERS:
                name = f"{shard}-{member}"
                settings = {"node_id": f"n{member}", "data_dir": self.directory / name, "peers": peers}
                settings["http_address"] = f"127.0.0.1:{ports[member]}"
                if len(self._http) > 1:
                    settings |= {"shard": f"shard-{shard}", "shard_address": f"127.0.0.1:{between[shard][member]}"}
                    settings["directory"] = ",".join(f"127.0.0.1:{port}" for port in between[0])
                self.serve(name, settings)
                self._confine(self.processes[name].pid)
        with Client(f"127.0.0.1:{self._http[0][0]}") as client:
            for shard, ports in enumerate(self._http):
                if shard:
                    self.until(f"shard {shard}", partial(_is_pending, client, f"shard-{shard}"))
                    client.add_shard(f"shard-{shard}")
                    client.place_family(f"f{shard}", f"shard-{shard}")
                for port in ports:
                    self.until("each node", partial(request, port, "/readyz"))
                client.put_topic(f"f{shard}")
        (self.directory / "bodies").write_text("\n".join(json.dumps({"message": text}) for text in texts(1000)))

    def _confine(self, pid: int) -> None:
        cgroup = (CGROUPS / "cpu" if IS_V1 else CGROUPS) / f"falconq-bench-{pid}"
        try:
            cgroup.mkdir()
            self._cgroups.append(cgroup)
            (cgroup / "cgroup.procs").write_text(str(pid))
        except OSError as error:
            raise SystemExit(f"This benchmark needs root and the cpu controller of cgroups: {error}") from error

    def stop(self) -> None:
        super().stop()
        while self._cgroups:
            self._cgroups.pop().rmdir()

    def cap(self, share: float | None) -> None:
        """Limits each node to this share of a core, or lifts the limit."""
        quota_us = None if share is None else round(share * PERIOD_US)
        for cgroup in self._cgroups:
            if IS_V1:
                (cgroup / "cpu.cfs_period_us").write_text(str(PERIOD_US))
                (cgroup / "cpu.cfs_quota_us").write_text(str(quota_us or -1))
            else:
                (cgroup / "cpu.max").write_text(f"{quota_us or 'max'} {PERIOD_US}")

    def _cpu_s(self) -> list[float]:
        times = (psutil.Process(process.pid).cpu_times() for process in self.processes.values())
        return [each.user + each.system for each in times]

    def run(self, seconds: float, *, loaded_count: int, is_relayed: bool, share: float | None) -> Figures:
        """Publishes to so many shards, through their own members or those of the next shard."""
        busiest_s = 0.0

        def publish(url: str) -> Load:
            return wrk(url, seconds, "post.lua", str(self.directory / "bodies"), connections=CONNECTIONS)

        def publish_all(_: float) -> Load:
            nonlocal busiest_s
            urls = [
                f"http://127.0.0.1:{port}/v1/topics/f{shard}/messages"
                for shard in range(loaded_count)
                for port in self._http[(shard + is_relayed) % len(self._http)]
            ]
            self.cap(share)
            before = self._cpu_s()
            with ThreadPoolExecutor(len(urls)) as threads:
                loads = list(threads.map(publish, urls))
            busiest_s = max(after - start for start, after in zip(before, self._cpu_s(), strict=True))
            self.cap(None)
            return Load(sum(load.count for load in loads), max(load.seconds for load in loads), 0, 0)

        figures = self.measure(publish_all, seconds)
        return figures | {"computed": figures["rate"] * seconds / busiest_s}


def _is_pending(client: Client, name: str) -> bool:
    return any(shard.name == name for shard in client.shards().pending)


CAPPED = {
    "1 shard": (1, 1, False),
    f"{SHARDS} shards, direct": (SHARDS, SHARDS, False),
    f"{SHARDS} shards, all relayed": (SHARDS, SHARDS, True),
}
"""Title -> the shards of the cluster, those that get load, and whether it is relayed."""
UNCAPPED = {
    "no shards": (1, 1, False),
    "to one shard, direct": (SHARDS, 1, False),
    "to one shard, relayed": (SHARDS, 1, True),
    f"to {SHARDS} shards, direct": (SHARDS, SHARDS, False),
}


def measure(trees: Mapping[str, Path], rounds: int, seconds: float) -> Iterator[str]:
    cases: dict[tuple[str, str], Callable[[], Figures]] = {}
    with ExitStack() as stack:
        for name, tree in trees.items():
            clusters = {n: stack.enter_context(running(partial(Shards, tree=tree, count=n))) for n in (1, SHARDS)}
            for title, (count, loaded_count, is_relayed) in (CAPPED | UNCAPPED).items():
                run = partial(clusters[count].run, loaded_count=loaded_count, is_relayed=is_relayed)
                if title in CAPPED:
                    run(1, share=None)  # This warms the nodes up, and opens the relay's connections.
                cases[name, title] = partial(run, seconds, share=CORE_SHARE if title in CAPPED else None)
        turns = in_turns(cases, rounds)
    yield f"Each turn measures for {seconds:g} s here, with {CONNECTIONS} connections to each member."
    for name in trees:
        yield from _tables(name, {title: turns[name, title] for title in CAPPED | UNCAPPED})


def _tables(name: str, turns: Mapping[str, list[Figures]]) -> Iterator[str]:
    def median(title: str, figure: str) -> float:
        return statistics.median(turn[figure] for turn in turns[title])

    capped, uncapped = [], []
    for title in CAPPED:
        rate, rates = median(title, "rate"), [turn["rate"] for turn in turns[title]]
        growth, cost = rate / median("1 shard", "rate"), median(title, "cost")
        spread = f"{min(rates):,.0f} to {max(rates):,.0f}"
        capped.append((title, f"{rate:,.0f}", spread, f"{growth:.2f}", f"{cost:.0f}"))
    for title in UNCAPPED:
        cost, direct = median(title, "cost"), median("to one shard, direct", "cost")
        uncapped.append((title, f"{cost:.0f}", f"{cost / direct:.2f}", f"{median(title, 'computed'):,.0f}"))
    heading = (f"{name}, capped at {CORE_SHARE} cores", "publishes/s", "range", "against 1 shard", "CPU µs each")
    yield from ("", markdown(heading, capped))
    computed = "computed publishes/s with a core for each node"
    yield from ("", markdown(("not capped", "CPU µs each, all nodes", "against direct", computed), uncapped))
