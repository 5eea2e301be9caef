"""The project's benchmarks: `python -m bench --help`. Reports go to stdout and to build/bench/."""

import argparse
import asyncio
import shutil
import signal
import sys
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path

from bench import compare, fairness, followers, queues, restarts, small_flows, workers
from bench.cost import run as cost
from bench.falconq import ROOT, FalconQ, export
from bench.peers.moto import Moto
from bench.peers.nats import Nats, SyncingNats
from bench.peers.rabbitmq import Rabbit
from bench.queues import options as of_options
from bench.servers import Servers
from bench.stalls import run as stalls
from falconq_cluster.client.connections import wire
from falconq_cluster.server.node.resources.open_files import raise_limit

PEERS = {"NATS": Nats, "NATS-syncing": SyncingNats, "RabbitMQ": Rabbit, "moto": Moto}
TURNS = {
    "speed": (compare.ROUNDS, compare.TURN_S),
    "queues": (queues.ROUNDS, queues.TURN_S),
    "options": (of_options.ROUNDS, of_options.TURN_S),
}


def speed(options: argparse.Namespace) -> str:
    kinds: dict[str, Callable[[Path], Servers]] = {"FalconQ": FalconQ}
    if options.against:
        kinds["earlier"] = partial(FalconQ, tree=options.trees[options.against])
    for name in options.peers:
        if shutil.which(PEERS[name].program):
            kinds[name] = PEERS[name]
        else:
            print(f"{name} is left out, because {PEERS[name].program} is not on the path.", file=sys.stderr)
    servers = compare.report(compare.measure(kinds, options.rounds, options.seconds, options.only))
    parts = [servers, of_workers(options, compare.WORKERS_FEWER)]
    if options.peers:  # Without peers, the run only compares revisions, and should be short.
        parts += queues.measure(options.trees, min(options.rounds, queues.ROUNDS), queues.TURN_S, options.only)
    return "\n\n".join(filter(None, parts))


def of_workers(options: argparse.Namespace, fewer: int = 1) -> str:
    return workers.measure(compare.turn_count(options.rounds, fewer), options.seconds * fewer, options.only)


def longest_steps(options: argparse.Namespace) -> str:
    chosen = stalls.Options(
        scale=options.scale, states=options.states, clients=options.clients, only=options.only, data=options.data
    )
    periods = asyncio.run(stalls.measure(chosen))
    options.has_failed = any(period.step_ms > stalls.STEP_MS_MAX for period in periods)
    return stalls.report(periods, chosen)


def instructions(options: argparse.Namespace) -> str:
    report, options.has_failed = cost.measure(
        options.only, options.against, records=options.record, reason=options.reason
    )
    return report


BENCHMARKS: dict[str, Callable[[argparse.Namespace], str]] = {
    "speed": speed,
    "queues": lambda options: "\n\n".join(queues.measure(options.trees, options.rounds, options.seconds, options.only)),
    "options": lambda options: of_options.measure(options.trees, options.rounds, options.seconds, options.only),
    "cost": instructions,
    "workers": of_workers,
    "fairness": lambda _: "\n".join(fairness.measure()),
    "small-flows": lambda options: asyncio.run(small_flows.measure(options.trees, options.rounds, options.scale)),
    "restarts": lambda options: asyncio.run(restarts.measure(options.trees, options.rounds, options.scale)),
    "stalls": longest_steps,
    "followers": lambda _: followers.measure(),
}


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench", description="Measures three nodes on this machine.")
    parser.add_argument("benchmark", nargs="?", choices=BENCHMARKS, default="speed")
    parser.add_argument(
        "--against",
        metavar="REVISION",
        help="also measure this revision, where that is possible",
    )
    parser.add_argument("--peers", nargs="*", choices=PEERS, default=list(PEERS), help="other brokers, if installed")
    parser.add_argument(
        "--only",
        default="",
        metavar="PATTERN",
        help="only the works whose titles match; for cost, the paths whose names do",
    )
    counts, lengths = (", ".join(f"{each[index]} for {name}" for name, each in TURNS.items()) for index in (0, 1))
    parser.add_argument("--seconds", type=float, help=f"length of a turn; default {lengths}, else 2")
    parser.add_argument("--rounds", type=int, help=f"turns of each server; default {counts}, else 3")
    of_stalls = parser.add_argument_group("stalls")
    of_stalls.add_argument(
        "--scale", type=float, default=1, help="share of the full size, also for small-flows and restarts; default 1"
    )
    of_stalls.add_argument(
        "--states", nargs="+", choices=stalls.STATES, default=list(stalls.STATES), help="default: all"
    )
    of_stalls.add_argument("--clients", type=int, default=stalls.CLIENTS, help=f"default {stalls.CLIENTS}")
    of_stalls.add_argument("--data", type=Path, help="keep the built states in this new directory, or start from it")
    of_cost = parser.add_argument_group("cost")
    of_cost.add_argument("--record", action="store_true", help="lower the recorded figures of cheaper paths")
    of_cost.add_argument("--reason", default="", help="with --record, also raise figures, and say why they rise")
    parser.set_defaults(has_failed=False)
    options = parser.parse_args()
    rounds, seconds = TURNS.get(options.benchmark, (3, 2))
    options.rounds, options.seconds = options.rounds or rounds, options.seconds or seconds
    has_turns = options.benchmark not in ("stalls", "cost", "fairness", "small-flows", "restarts")
    if options.reason and not options.record:
        parser.error("--reason needs --record.")
    if options.benchmark == "cost" and shutil.which("valgrind") is None:
        parser.error("valgrind is needed to count instructions.")
    if has_turns and options.benchmark not in ("queues", "options") and shutil.which("wrk") is None:
        parser.error("wrk is needed to generate the load.")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    raise_limit()
    head = compare.machine() + (f"; {options.rounds} turns of {options.seconds:g} s." if has_turns else ".")
    with tempfile.TemporaryDirectory() as earlier:
        options.trees = {"this tree": ROOT}
        if options.against:
            options.trees[options.against] = export(options.against, Path(earlier))
            wire.RELEASE_HEADER = ""  # Some benchmarks set up and load the earlier nodes with the client of this tree.
        text = f"{head}\n\n{BENCHMARKS[options.benchmark](options)}\n"
    print(text)
    target = ROOT / "build" / "bench"
    target.mkdir(parents=True, exist_ok=True)
    (target / f"{options.benchmark}.md").write_text(text)
    sys.exit(options.has_failed)


if __name__ == "__main__":
    main()
