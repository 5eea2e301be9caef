"""The ways in which the Python workers' jobs end. A job's message is its name, and each run is recorded."""

import asyncio
import os
import sys
import time
from pathlib import Path

from tests.cluster.support.task_apps.work import record, recorded

VERDICTS = {
    "rejected": {"status": "rejected", "reason": "advertising"},
    "fulfilled": {"status": "fulfilled", "value": 1},
}


class Response:
    """JSON can't hold this, like the response of an HTTP library."""


def is_first_run(name):
    return sum(line.startswith(f"{name} ") for line in recorded(Path(os.environ["WORK"]))) == 1


def end(name, try_number):
    record(f"{name} {try_number}")
    while name == "interrupted" and is_first_run(name):
        time.sleep(0.02)
    if name == "cancels":
        asyncio.run(cancel_itself())
    return finish(name)


async def end_async(name, try_number):
    record(f"{name} {try_number}")
    if name == "interrupted" and is_first_run(name):
        await asyncio.Event().wait()
    if name == "cancels":
        await cancel_itself()
    if name == "exits_in_task":
        await asyncio.gather(asyncio.to_thread(sys.exit, 0))
    if name == "recovers":
        try:
            await cancel_itself()
        except asyncio.CancelledError:  # Like async-timeout 4.0.2, this leaves the task's count of cancellations.
            return None
    return finish(name)


async def cancel_itself():
    asyncio.get_running_loop().call_soon(asyncio.current_task().cancel)
    await asyncio.Event().wait()


def finish(name):
    if name in {"exits", "exits_async"}:
        sys.exit(0)
    if name == "exits_with_1":
        sys.exit(1)
    if name == "exits_hard":
        os._exit(0)
    if name == "error":
        return ValueError("it has failed")
    return Response() if name in {"unstorable", "step"} else VERDICTS.get(name)
