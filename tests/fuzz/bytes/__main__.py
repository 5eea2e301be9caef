"""`.ci/run fuzz`, the first half: damaged bytes for every door, and its report."""

import argparse
import asyncio
import gc
import logging
import sys

import structlog

from tests.fuzz.bytes.doors import DOORS
from tests.fuzz.bytes.running import Pass, run
from tests.fuzz.report import write_report

TEXT = """Valid bytes of each kind are changed in one to three places: bits, bytes, slices, words of their
own language, or the end of another one. Whatever reads such bytes then has to keep its promise. Signatures are
slow, so 98 of 100 TLS handshakes end once the hello is parsed; one goes on, and in one the second message is damaged.

Seed {seed}. **{findings} findings.**

| bytes | what must hold | cases | a second of CPU |
|---|---|---|---|
{table}
"""


def main() -> int:
    """Run it, and the exit code."""
    parser = argparse.ArgumentParser(prog="python -m tests.fuzz.bytes", description="Damage what a node reads.")
    parser.add_argument("--cases", type=int, default=1_000_000, help="for each door")
    parser.add_argument("--seconds", type=float, default=float("inf"), help="of CPU for each door, at most")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--only", choices=DOORS, nargs="+", default=list(DOORS), help="these doors alone")
    arguments = parser.parse_args()
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.CRITICAL))
    passes: dict[str, Pass] = {}
    gc.freeze()  # Otherwise every collection scans all modules.
    gc.set_threshold(20_000, 20, 50)
    for name in arguments.only:
        done = asyncio.run(run(name, cases=arguments.cases, seed=arguments.seed, seconds=arguments.seconds))
        passes[name] = done
        print(f"{name}: {done.cases:,} cases in {done.seconds:.0f} s, {len(done.findings)} findings", flush=True)
        for finding in done.findings:
            print(f"WRONG: {finding}", file=sys.stderr)
    write_report("bytes", text_of(passes, seed=arguments.seed))
    return 1 if any(done.findings for done in passes.values()) else 0


def text_of(passes: dict[str, Pass], *, seed: int) -> str:
    """The report."""
    table = [
        f"| {name} | {DOORS[name].promise} | {done.cases:,} | {done.cases / done.seconds:,.0f} |"
        for name, done in passes.items()
    ]
    findings = sum(len(done.findings) for done in passes.values())
    return TEXT.format(seed=seed, findings=findings, table="\n".join(table))


if __name__ == "__main__":
    sys.exit(main())
