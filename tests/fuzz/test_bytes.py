"""Every reader of bytes keeps its promise for some hundred damaged inputs; `.ci/run fuzz` has many more."""

import pytest

from tests.fuzz.bytes.doors import DOORS
from tests.fuzz.bytes.running import run

CASES = 300


@pytest.mark.parametrize("name", DOORS)
async def test_damaged_bytes_break_no_promise(name: str) -> None:
    done = await run(name, cases=CASES, seed=1)
    assert not done.findings, "\n".join(done.findings)
    assert done.cases == CASES
