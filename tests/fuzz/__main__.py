"""`.ci/run fuzz`: the fuzzer for a given time, and a page that tells of it.

Rules: ends with 1 when something is wrong. The text is of one run and says what was run.
"""

import argparse
import asyncio
import sys
import time
from collections import defaultdict

from tests.fuzz.fuzzer import Findings
from tests.fuzz.long_values import costly_requests
from tests.fuzz.passes import run_pass
from tests.fuzz.report import write_report

VALID, INVALID = 10, 4
TEXT = """[schemathesis](https://schemathesis.readthedocs.io) creates requests from `/v1/openapi.json`, valid and
invalid ones, and sends them to three nodes in turn. Each round has another order. In one round of three, the leader is
killed again and again (`kill -9`) and comes back, so that every route meets a change of leader. These are mistakes:

- a 5xx answer, except for 503 and 504 with `retryable`, and a probe's 503
- an answer with a status, code, header or field that the document does not have
- a request that violates the document and succeeds
- two nodes with the same `FalconQ-Index` that answer a read differently (apart from ages and ends of leases), write
  different backups, or show a message differently in a consumer's event stream
- a node that runs and does not answer
- an operation of which no request succeeded, because then nothing was tested
- a very long text in any field, parameter or header that costs far more CPU time than a valid request of that size
- stores that are not equal byte for byte in the end

The last one: seed {seed}, {seconds:.0f} s. {answered:,} answers, {unanswered:,} requests to a node
that was down, {compared:,} reads compared with another node's answer, {kills} kills of the leader:
**{mistakes} mistakes**.

| operation | answers by status |
|---|---|
{table}
"""


def main() -> int:
    """Run it, and the exit code."""
    parser = argparse.ArgumentParser(prog="python -m tests.fuzz", description="Fuzz a cluster of three nodes.")
    parser.add_argument("--seconds", type=float, default=600, help="no new round after so long")
    parser.add_argument("--seed", type=int, default=1)
    arguments = parser.parse_args()
    began = time.monotonic()
    findings, kills = asyncio.run(
        run_pass(seed=arguments.seed, valid=VALID, invalid=INVALID, seconds=arguments.seconds)
    )
    for request in costly_requests()[0]:
        findings.note(request, "tests/fuzz/long_values.py builds this request")
    text = page(findings, kills, seed=arguments.seed, seconds=time.monotonic() - began)
    print(text)
    for what, request in findings.mistakes.items():
        print(f"WRONG: {what}\n    {request}", file=sys.stderr)
    for operation in findings.never_succeeded():
        print(f"WRONG: no request of {operation} succeeded", file=sys.stderr)
    write_report("http", text)
    return 1 if findings.mistakes or findings.never_succeeded() else 0


def page(findings: Findings, kills: int, *, seed: int, seconds: float) -> str:
    """The report."""
    rows: defaultdict[str, dict[int, int]] = defaultdict(dict)
    for (operation, status), count in findings.statuses.items():
        rows[operation][status] = count
    table = [
        f"| `{operation}` | {', '.join(f'{status}: {count}' for status, count in sorted(row.items()))} |"
        for operation, row in sorted(rows.items())
    ]
    return TEXT.format(
        seed=seed,
        seconds=seconds,
        answered=findings.request_count,
        unanswered=findings.unanswered_count,
        compared=findings.compared_count,
        kills=kills,
        mistakes=len(findings.mistakes),
        table="\n".join(table),
    )


if __name__ == "__main__":
    sys.exit(main())
