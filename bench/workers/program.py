"""One turn of a Python worker: `program.py threads|asyncio|dramatiq ARGUMENT`. The package describes the argument.

Our workers run under `falconq worker`, which imports this module again in its child.
"""

# ruff: noqa: PLC0415 (each kind imports only its own library)

import asyncio
import json
import sys
import threading
import time
from collections.abc import Callable

KIND, ARGUMENT = sys.argv[1], json.loads(sys.argv[2])
JOB_S = ARGUMENT["jobS"]
THREADS, MESSAGE = 10, 256 * "x"

durations: list[float] = []
waits: list[float] = []
last_at = 0.0


def begin(message: object) -> float:
    if type(message) is float:
        waits.append(time.time() - message)
    return time.perf_counter()


def end(began: float) -> None:
    global last_at  # noqa: PLW0603
    last_at = time.perf_counter()
    durations.append(last_at - began)


def handle(message: object) -> None:
    began = begin(message)
    if JOB_S:
        time.sleep(JOB_S)
    end(began)


def measure(stop: Callable[[], object]) -> None:
    while not durations:
        time.sleep(0.005)
    print(flush=True)
    time.sleep(ARGUMENT["warmUpS"])
    first, began, cpu_s = len(durations), time.perf_counter(), time.process_time()
    time.sleep(ARGUMENT["seconds"])
    count, seconds, cpu_s = len(durations) - first, last_at - began, time.process_time() - cpu_s
    busy_s = sum(durations[first : first + count])
    print(json.dumps({"count": count, "seconds": seconds, "busyS": busy_s, "cpuS": cpu_s, "waitsS": waits}), flush=True)
    stop()


def ours() -> object:
    from falconq_cluster.client import Client, Job

    async def handle_async(job: Job) -> None:
        began = begin(job.message)
        if JOB_S:
            await asyncio.sleep(JOB_S)
        end(began)

    client = Client(ARGUMENT["url"])
    worker = client.worker(ARGUMENT["topic"], ARGUMENT["consumer"], lease_ahead=ARGUMENT["leasesAhead"])
    worker.handler(handle_async if KIND == "asyncio" else lambda job: handle(job.message))
    threading.Thread(target=measure, args=(worker.stop,), daemon=True).start()
    return worker


def dramatiq_on_redis() -> None:
    import dramatiq
    from dramatiq.brokers.redis import RedisBroker

    broker = RedisBroker(url=ARGUMENT["url"])
    broker.client.flushall()
    actor = dramatiq.actor(handle, broker=broker)
    for _ in range(ARGUMENT["backlog"]):
        actor.send(MESSAGE)
    broker.emit_after("process_boot")
    worker = dramatiq.Worker(broker, worker_threads=THREADS)
    worker.start()
    measure(worker.stop)


if KIND == "dramatiq":
    dramatiq_on_redis()
elif __name__ == "__main__":
    from falconq_cluster.supervisor import command

    sys.exit(command.main(["program:ours", "--log-level", "warning"]))
