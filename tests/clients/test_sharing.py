"""Publishes that overlap: one table of cases for the Python client and the TypeScript client."""

# ruff: noqa: F811 (the imported names are fixtures)

import asyncio
import json
from collections.abc import Sequence
from typing import NamedTuple

import pytest

from falconq_cluster.client import AsyncClient, ProblemError
from falconq_cluster.common.errors import ERROR_CODES
from tests.clients.test_typescript import between, client, node, project, script, stored, topic  # noqa: F401 (fixtures)
from tests.cluster.support.proxy_faults import LOSSES
from tests.cluster.support.relay import Action, respond
from tests.cluster.support.waiting import DEADLINE_SECONDS

ALONE, BATCH = "messages", "messages:batch"
THREE = [{}] * 3
PASSED = [lambda forward: forward()]


def refusal(code: str, retry_after_s: int = 0) -> Action:
    """Responds as a node does that refuses a whole request."""
    known = ERROR_CODES[code]
    problem = {"type": f"urn:falconq:problem:{code}", "code": code, "status": known.status, "detail": "refused"}
    problem["retryable"] = known.is_retryable
    headers = ("FalconQ-Node: n1", f"Retry-After: {retry_after_s}")
    return respond(known.status, *headers, body=json.dumps(problem).encode())


class Case(NamedTuple):
    rounds: Sequence[Sequence[dict[str, str]]]
    """The options of the publishes that are made at once, for one round after the other."""
    requests: Sequence[str]
    actions: Sequence[Action] = ()
    """What happens to the first requests."""
    errors: Sequence[str | None] = ()
    """The error codes of the first publishes. All others succeed."""
    stored: Sequence[int] | None = None
    """The numbers of the stored publishes, if those are not the successful ones."""


CASES = {
    "a lone publish keeps its own route": Case([[{}], [{}]], [ALONE] * 2),
    "publishes that are made at once take one request": Case([THREE, THREE], [BATCH] * 2),
    "a batch has at most 256 messages": Case([[{}] * 600], [BATCH] * 3),
    "a unique key is shared too": Case([[{"uniqueKey": key} for key in "aab"]], [BATCH], stored=[0, 2]),
    "a refused message goes on alone": Case(
        [[{"priority": "no such level"}, {}, {}], THREE], [BATCH, ALONE, BATCH], errors=["unknown_priority"]
    ),
    "an overloaded node gets the batch again": Case([THREE], [BATCH] * 3, [refusal("overloaded")] * 2),
    "a proxy's 429 is retried as a batch": Case([THREE], [BATCH] * 2, [respond(429, "Retry-After: 0")]),
    "a lost response is retried as a batch": Case([THREE], [BATCH] * 2, [LOSSES["502"]]),
    "each call gets the last error of a batch that runs out of time": Case(
        [THREE, THREE], [BATCH] * 2, [refusal("overloaded", 3_600)], errors=["overloaded"] * 3
    ),
    "a lost batch that runs out of time has an unknown outcome": Case(
        [THREE], [BATCH] * 2, [LOSSES["502"], refusal("overloaded", 3_600)], ["unknown_outcome"] * 3, [0, 1, 2]
    ),
    "a lost batch whose retries are refused has an unknown outcome": Case(
        [THREE], [BATCH] * 2 + [ALONE] * 3, [LOSSES["502"], *[respond(403)] * 4], ["unknown_outcome"] * 3, [0, 1, 2]
    ),
    "calls wait for room alone": Case([THREE, THREE], [BATCH, *[ALONE] * 3, BATCH], [refusal("quota_exceeded")]),
    "a forbidden topic does not end the sharing": Case(
        [THREE, THREE], [BATCH, *[ALONE] * 3, BATCH], [refusal("forbidden")] * 4, errors=["forbidden"] * 3
    ),
    "a path that a proxy forbids does not end the sharing": Case(
        [THREE, THREE], [BATCH, *[ALONE] * 3, BATCH], [respond(403)] * 4, errors=["proxy_error"] * 3
    ),
    **{
        f"a proxy that refuses batches with {status} gets only one": Case(
            [THREE] * 3, [BATCH, BATCH, *[ALONE] * 6], [*PASSED, respond(status)]
        )
        for status in (403, 404, 413)
    },
}

TYPESCRIPT = """
const errors = [];
for (const round of rounds) {
  const calls = round.map((options, index) => client.publish(topic, errors.length + index, options));
  for (const { reason } of await Promise.allSettled(calls)) errors.push(reason?.code ?? null);
}
console.log(JSON.stringify(errors));
"""


async def in_python(url: str, topic: str, rounds: Sequence[Sequence[dict[str, str]]]) -> list[str | None]:
    async def publish(number: int, options: dict[str, str]) -> str | None:
        try:
            await sharing.publish(topic, number, priority=options.get("priority"), unique_key=options.get("uniqueKey"))
        except ProblemError as error:
            return error.code.code
        return None

    errors: list[str | None] = []
    async with AsyncClient(url, timeout_s=DEADLINE_SECONDS) as sharing:
        for calls in rounds:
            errors += await asyncio.gather(*(publish(*each) for each in enumerate(calls, len(errors))))
    return errors


@pytest.mark.parametrize("case", CASES.values(), ids=CASES)
@pytest.mark.parametrize("language", ["python", "typescript"])
def test_overlapping_publishes(request, between, client, topic, language, case):
    between.actions = list(case.actions)
    if language == "python":
        errors = asyncio.run(in_python(between.url, topic, case.rounds))
    else:
        errors = json.loads(request.getfixturevalue("script")(TYPESCRIPT, url=between.url, rounds=case.rounds))
    assert errors == [*case.errors, *[None] * (sum(map(len, case.rounds)) - len(case.errors))]
    assert [head.split()[1].decode().rpartition("/")[2] for head in between.heads] == case.requests
    successes = [number for number, error in enumerate(errors) if error is None]
    assert sorted(stored(client, topic)) == (case.stored or successes)
