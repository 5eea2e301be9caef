"""The Python worker of the scenarios: `program.py threads|asyncio ARGUMENT`. harness.py describes what it does.

With `supervised` before the kind, it runs under `falconq worker`.
"""

import asyncio
import json
import logging
import os
import signal
import sys
import threading
import time
import weakref
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import ContextVar
from email.utils import formatdate
from pathlib import Path

from falconq_cluster.client import AsyncClient, Cancelled, Client, Postpone, RejectMessage, RetryLater
from falconq_cluster.supervisor import command

KIND, ARGUMENT = sys.argv[-2], json.loads(sys.argv[-1])
TENANT = ContextVar("tenant", default="nobody")
POOL = ThreadPoolExecutor(100)
GIVEN = {"retry": RetryLater(3600), "reject": RejectMessage("it is hopeless"), "error": ValueError("it has failed")}
GATE = Path(ARGUMENT["gate"])
GIVEN["postpone"] = Postpone(0.05)
if hasattr(Postpone(1), "pause"):  # The client of release 0.5.0 runs this program too.
    GIVEN["pause"] = Postpone("3600", pause="key", reason="429")
    GIVEN["dated"] = Postpone(formatdate(time.time() + 3600, usegmt=True), pause="consumer")
POLL_S = 0.02
WORKERS, CLIENTS = [], []
NAMES = {"concurrency": "concurrency", "leaseMs": "lease_ms", "waitMs": "wait_ms", "leaseAhead": "lease_ahead"}
NAMES |= {"name": "name", "only": "only"}
SECONDS = {"stopTimeoutMs": "stop_s", "timeLimitMs": "time_limit_s", "warnAfterMs": "warn_after_s"}


class Unprintable(Exception):
    def __str__(self):
        raise ValueError("this error has no text")


ODDITIES = (
    KeyboardInterrupt(),
    asyncio.CancelledError(),
    StopIteration(),
    Unprintable(),
    BaseExceptionGroup("several", [GeneratorExit(), ValueError("\ud83d\x00" * 100_000)]),
    BaseException(),
)


CIRCULAR = []
CIRCULAR.append(CIRCULAR)
ODD_RESULTS = (CIRCULAR, threading.Lock(), float("nan"))


def origin(depth, error):
    if not depth:
        raise error
    origin(depth - 1, error)


def result_of(job):
    makers = {"return": lambda value: value, "large": lambda count: "x" * count, "odd": ODD_RESULTS.__getitem__}
    makers["give"] = GIVEN.get
    return next((makers[step](*arguments) for step, *arguments in job.message["steps"] if step in makers), None)


def report(event, **fields):
    os.write(1, json.dumps({"event": event, **fields}).encode() + b"\n")


class Log(logging.Handler):
    def emit(self, record):
        level = record.levelname.lower().removesuffix("ing")
        report("log", level=level, text=record.getMessage(), tenant=TENANT.get())


def token():
    call = ARGUMENT["tokenCalls"].pop(0) if ARGUMENT["tokenCalls"] else None
    if call == "raise":
        raise RuntimeError("the identity provider is down")
    if call == "hang":
        threading.Event().wait()
    return "token"


def freeze():
    while not GATE.exists():
        time.sleep(POLL_S)


def take(job, step, argument=None, last="gather"):
    if step == "block":
        report("blocking")
    if step in ("sleep", "block"):
        time.sleep(argument / 1000)
    elif step == "exit":
        sys.exit(0)
    elif step == "raise":
        raise ODDITIES[argument]
    elif step == "fail":
        origin(argument, ValueError("it has failed"))
    elif step == "reject":
        origin(0, RejectMessage("it is hopeless"))
    elif step == "offload":
        POOL.submit(freeze).result()
    elif step == "count":
        for number in range(job.progress or 0, argument):
            job.set_progress(number + 1)
    elif step == "oversize":
        for value in ("x" * 1024, threading.Lock()):
            try:
                job.set_progress(value)
            except TypeError, ValueError:
                report("refused")
    elif step == "forward":
        job.forward(argument, [job.message["name"]], keep_key=True)
    elif step == "spawn":
        to, count, size = argument
        names = [f"{job.message['name']}.{number}" for number in range(count)]
        job.forward(to, [{"name": name, "steps": [], "padding": "x" * size} for name in names])
    elif step == "join":
        job.forward(ARGUMENT["topic"], [{"name": f"step {n}", "steps": steps} for n, steps in enumerate(argument)])
        job.set_final_job(ARGUMENT["topic"], {"name": "final", "steps": [[last]]}, despite_failures=last == "list")
    elif step == "gather":
        report("gathered", results=[each and each[:4] for each in job.step_results()])
    elif step == "list":
        report("listed", steps=[[each.item_index, each.status, each.failure or each.result] for each in job.steps()])
    elif step == "publish":
        CLIENTS[0].publish(argument, job.message["name"])
    elif step == "cancelled":
        raise Cancelled
    elif step == "tenant":
        TENANT.set(argument)
    elif step == "stop":
        WORKERS[0].stop()
    elif step == "die":
        os.kill(os.getpid(), signal.SIGKILL)
    elif step not in ("return", "large", "odd", "give", "keep"):
        freeze()


def begin(job):
    """Returns the variable of the step `keep`."""
    report("started", name=job.message["name"], tenant=TENANT.get(), jobId=job.job_id, progress=job.progress)
    if ["keep"] in job.message["steps"]:
        weakref.finalize(kept := threading.Event(), report, "freed").atexit = False
        return kept
    return None


def handle(job):
    def hang():
        freeze()

    _kept = begin(job)
    for step in job.message["steps"]:
        if step == ["heed"]:
            while not job.is_cancelled:
                time.sleep(POLL_S)
            report("told", isRequested=job.cancel_requested)
        else:
            hang() if step == ["hang"] else take(job, *step)
    report("ended", name=job.message["name"])
    return result_of(job)


async def wait():
    while not os.access(GATE, os.F_OK):  # noqa: ASYNC110
        await asyncio.sleep(POLL_S)


async def hang():
    while not os.access(GATE, os.F_OK):
        with suppress(asyncio.CancelledError):
            await asyncio.sleep(POLL_S)


async def handle_async(job):
    _kept = begin(job)
    for step, *arguments in job.message["steps"]:
        if step == "sleep":
            await asyncio.sleep(arguments[0] / 1000)
        elif step == "publish":
            await CLIENTS[0].publish(arguments[0], job.message["name"])
        elif step == "gather":
            report("gathered", results=[each and each[:4] async for each in job.step_results_async()])
        elif step == "list":
            steps = [[each.item_index, each.status, each.failure or each.result] async for each in job.steps_async()]
            report("listed", steps=steps)
        elif step == "offload":
            await asyncio.to_thread(freeze)
        elif step == "heed":
            while not job.is_cancelled:
                with suppress(asyncio.CancelledError):
                    await asyncio.sleep(POLL_S)
            report("told", isRequested=job.cancel_requested)
        elif step in ("wait", "hang"):
            await (wait() if step == "wait" else hang())
        else:
            take(job, step, *arguments)
    report("ended", name=job.message["name"])
    return result_of(job)


def worker_of(kind):
    timeout_s = ARGUMENT.get("timeoutMs", 30_000) / 1000
    own_token = token if "tokenCalls" in ARGUMENT else ARGUMENT.get("token")
    CLIENTS.append(client := kind(ARGUMENT["url"], token=own_token, timeout_s=timeout_s))
    options = {NAMES[name]: value for name, value in ARGUMENT["options"].items() if name in NAMES}
    options |= {SECONDS[name]: value / 1000 for name, value in ARGUMENT["options"].items() if name not in NAMES}
    if ARGUMENT.get("handlesBatches"):
        options["batch"] = 10
    names = filter(None, (ARGUMENT["topic"], ARGUMENT["consumer"]))
    WORKERS.append(worker := client.worker(*names, **options))
    if ARGUMENT.get("handlesBatches"):
        worker.handler(lambda jobs: list(map(handle, jobs)))
    else:
        worker.handler(handle if kind is Client else handle_async)
    return worker


def supervised():
    return worker_of(Client if KIND == "threads" else AsyncClient)


def when_told_to_stop(stop):
    def listen():
        if os.read(0, 100):
            stop()
            os._exit(0)

    threading.Thread(target=listen, daemon=True).start()


def main():
    worker = worker_of(Client)
    when_told_to_stop(lambda: worker.stop(wait=True))
    for _ in range(1 + (ARGUMENT["mode"] == "twice")):
        report("returned", count=worker.drain() if ARGUMENT["mode"] == "drain" else worker.run())


async def main_async():
    worker, loop = worker_of(AsyncClient), asyncio.get_running_loop()

    async def stop():
        await worker.stop()
        os._exit(0)

    when_told_to_stop(lambda: asyncio.run_coroutine_threadsafe(stop(), loop).result())
    for _ in range(1 + (ARGUMENT["mode"] == "twice")):
        work = worker.drain() if ARGUMENT["mode"] == "drain" else worker.run(signals=[signal.SIGINT, signal.SIGTERM])
        report("returned", count=await work)


logging.basicConfig(level=logging.INFO, handlers=[Log()])
if __name__ == "__main__":
    if sys.argv[1] == "supervised":
        sys.exit(command.main(["program:supervised"]))
    main() if KIND == "threads" else asyncio.run(main_async())
