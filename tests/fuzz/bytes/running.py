"""A number of damaged inputs for one door."""

import asyncio
import time
from dataclasses import dataclass, field

from tests.fuzz.bytes.doors import DOORS
from tests.fuzz.bytes.mutations import Mutator

FINDINGS_MAX = 20
TURN_CASES = 50
"""After so many the loop has a turn, so that what was cancelled goes."""


@dataclass(slots=True)
class Pass:
    """The counts of one reader's fuzzing run."""

    cases: int = 0
    seconds: float = 0
    """Of processor time."""
    findings: list[str] = field(default_factory=list)


async def run(name: str, *, cases: int, seed: int, seconds: float = float("inf")) -> Pass:
    """Ends after so many cases, seconds or findings."""
    done = Pass()
    problems: list[str] = []
    loop = asyncio.get_running_loop()
    loop.set_exception_handler(lambda _, context: problems.append(repr(context)))
    async with DOORS[name].open() as door:
        mutator = Mutator(door.golden, door.words, seed)
        began = time.process_time()
        while done.cases < cases and len(done.findings) < FINDINGS_MAX:
            done.cases += 1
            try:
                await door.try_one(mutator)
                assert not problems, problems.pop()
            except Exception as error:  # noqa: BLE001  # Whatever comes out of a door is a finding.
                done.findings.append(f"{mutator.last!r}\n    {type(error).__name__}: {error}")
            if done.cases % TURN_CASES == 0:
                await asyncio.sleep(0)
                done.seconds = time.process_time() - began
                if done.seconds > seconds:
                    break
        done.seconds = time.process_time() - began
    return done
