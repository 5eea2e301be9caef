"""The application of test_supervisor.py, whose handlers hang, crash and leak as their messages say.

A job holds a lock on a file for as long as any of its work runs, also in a subprocess, so an overlap with another
delivery of the job, or with another job of its key, is seen. Each start is a line in the file `starts`.
"""

import asyncio
import ctypes
import fcntl
import hashlib
import json
import logging
import multiprocessing
import os
import pdb  # noqa: T100
import re
import signal
import socket
import subprocess
import sys
import threading
import time
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor, wait
from contextlib import suppress
from fractions import Fraction
from multiprocessing.shared_memory import SharedMemory
from pathlib import Path

from falconq_cluster.client import AsyncClient, Client, Spread

THREADS = ThreadPoolExecutor(2)
PROCESSES = ProcessPoolExecutor(1)
LEAKED = []
SHARED_LOCK = threading.Lock()
SLEEPER = ("sleep", "3600")


def note(name, text):
    with Path(name).open("a") as file:
        file.write(f"{text}\n")


def begin(job):
    """Returns the descriptor of the job's lock. Only a job that ends in an orderly way closes it."""
    lock = os.open(f"lock-{job.partition_key or job.id}", os.O_CREAT | os.O_RDWR)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        note("overlaps", job.id)
    note("starts", json.dumps([job.message, job.delivery_count, os.getpid()]))
    return lock


def in_socket():
    ours, _theirs = socket.socketpair()
    ours.recv(1)


def in_lock():
    threading.Event().wait()


def in_expression():
    re.fullmatch(r"(\w+\s?)+", "a" * 60 + "!")


def wait_for_gate():
    while not Path("gate").exists():
        time.sleep(0.02)


def hold():
    wait_for_gate()
    ctypes.PyDLL(None).sleep(6)  # This call keeps the interpreter's lock.


def detach(lock):
    """Starts a process in a session of its own, whose parent ends at once."""
    subprocess.run("sleep 3600 &", shell=True, pass_fds=[lock], start_new_session=True, check=True)


def leave_work():
    """Starts two processes that wait for the gate, of which one has a session of its own."""
    for is_apart in (False, True):
        command = "(until [ -e gate ]; do sleep 0.05; done; echo done >> left) &"
        subprocess.run(command, shell=True, start_new_session=is_apart, check=True)


def start_helpers():
    """Starts two processes that never end by themselves, of which one ignores SIGTERM."""
    for trap in ("echo terminated >> left; exit", ""):
        script = f"trap '{trap}' TERM; echo; while :; do sleep 0.05; done"
        LEAKED.append(helper := subprocess.Popen(["sh", "-c", script], stdout=subprocess.PIPE))
        helper.stdout.readline()
        note("helpers", helper.pid)


def fill_log():
    sys.stderr.write("x" * 2**21)


def share_memory():
    LEAKED.append(memory := SharedMemory(create=True, size=1))
    note("memory", memory.name)
    in_lock()


def fork():
    if not (forked := os.fork()):
        sys.exit(3)
    assert os.waitstatus_to_exitcode(os.waitpid(forked, 0)[1]) == 3
    if not (forked := os.fork()):
        return
    assert os.waitstatus_to_exitcode(os.waitpid(forked, 0)[1]) == 0
    for _ in range(10):
        (process := multiprocessing.get_context("fork").Process(target=time.sleep, args=(1,))).start()
        process.terminate()
        process.join()
        assert process.exitcode == -signal.SIGTERM


def terminate_native_call():
    """Ends a forked process in a call during which Python's signal handlers can't run."""
    forked = multiprocessing.get_context("fork").Process(target=hash_for_ever)
    forked.start()
    while not Path("hashing").exists():
        time.sleep(0.02)
    note("sockets", sum(str(each.resolve()).split("/")[-1] in tcp_sockets() for each in fds_of(forked.pid)))
    forked.terminate()
    forked.join()


def hash_for_ever():
    note("hashing", "yes")
    hashlib.pbkdf2_hmac("sha256", b"", b"", 2**31 - 1)


def fds_of(process_id):
    return Path(f"/proc/{process_id}/fd").iterdir()


def tcp_sockets():
    return {f"socket:[{line.split()[9]}]" for line in Path("/proc/net/tcp").read_text().splitlines()[1:]}


def kill_all():
    """Ends the supervisor with this process, as the kernel ends a container that lacks memory."""
    os.kill(os.getppid(), signal.SIGKILL)
    os.kill(os.getpid(), signal.SIGKILL)


def stop_service():
    """Stops the supervisor, as systemd does when the kernel has killed one of a service's processes."""
    os.kill(os.getppid(), signal.SIGTERM)
    os.kill(os.getpid(), signal.SIGKILL)


def with_shared_lock(function):
    with SHARED_LOCK:
        function()


def heed(job):
    call = THREADS.submit(in_lock)
    while not job.is_cancelled:
        wait([call], 0.02)


def act(kind, lock):
    actions = {
        "socket": in_socket,
        "lock": in_lock,
        "expression": in_expression,
        "pool": lambda: THREADS.submit(in_lock).result(),
        "process pool": lambda: PROCESSES.submit(time.sleep, 3600).result(),
        "subprocess": lambda: subprocess.run(SLEEPER, pass_fds=[lock], start_new_session=True, check=True),
        "converter": lambda: subprocess.run("until [ -e gate ]; do sleep 0.05; done", shell=True, check=True),
        "orphan": lambda: subprocess.run("sleep 0.01 &", shell=True, check=True),
        "use process pool": lambda: PROCESSES.submit(int).result(),
        "detach and crash": lambda: (detach(lock), act("crash", lock)),
        "detach and freeze": lambda: (detach(lock), wait_for_gate(), note("frozen", "yes"), in_expression()),
        "leave work": leave_work,
        "start helpers": start_helpers,
        "fill the log": fill_log,
        "share memory": share_memory,
        "fork": fork,
        "terminate a native call": terminate_native_call,
        "kill all": kill_all,
        "stop the service": stop_service,
        "breakpoint": lambda: pdb.Pdb(stdin=open("commands"), stdout=sys.stdout, nosigint=True).set_trace(),  # noqa: SIM115, PTH123
        "log": lambda: logging.getLogger("shop").info("an order was shipped"),
        "own timeout": lambda: THREADS.submit(in_lock).result(0.05),
        "hang with the lock": lambda: with_shared_lock(in_lock),
        "use the lock": lambda: with_shared_lock(int),
        "segfault": lambda: ctypes.string_at(0),
        "print": lambda: print("printed", end=""),
        "print a line": lambda: print("printed"),
        "terminate": lambda: os.kill(os.getpid(), signal.SIGTERM),
        "hold": hold,
        "gate": wait_for_gate,
        "crash": lambda: os.kill(os.getpid(), signal.SIGKILL),
        "leak": lambda: LEAKED.append(b"x" * 100 * 2**20),
    }
    if isinstance(kind, str):
        actions[kind]()
    else:
        time.sleep(0.002)


def handle(job):
    if job.message == "forward":
        return job.forward(f"{os.environ['TOPIC']}-full", [1])
    lock = begin(job)
    if job.message == "heed":
        return heed(job)
    if job.message == "detach and heed":
        detach(lock)
        while not job.is_cancelled:
            time.sleep(0.02)
        return note("told", job.cancel_requested)
    act(job.message, lock)
    return os.close(lock)


async def hang_in_thread(kind, lock):
    """A job that is cancelled before its thread begins leaves no work, and so gives up its lock."""
    has_begun = threading.Event()

    def hang():
        has_begun.set()
        in_lock()

    try:
        if kind == "to_thread":
            await asyncio.to_thread(hang)
        elif kind == "anyio":
            from anyio import to_thread  # noqa: PLC0415 (libraries import it late too)

            await to_thread.run_sync(hang)
        elif kind == "own timeout":
            await asyncio.wait_for(asyncio.to_thread(hang), 0.05)
        else:
            await asyncio.wrap_future(THREADS.submit(hang))
    finally:
        if not has_begun.is_set():
            os.close(lock)


async def handle_async(job):
    lock, loop = begin(job), asyncio.get_running_loop()
    if job.message in ("to_thread", "anyio", "own timeout", "submit"):
        await hang_in_thread(job.message, lock)
    elif job.message == "leave a thread":
        with suppress(TimeoutError):
            await asyncio.wait_for(loop.run_in_executor(THREADS, in_lock), 0.05)
    elif job.message == "use pool":
        fcntl.flock(lock, fcntl.LOCK_UN)  # Its wait is cancelled, and leaves no work.
        await loop.run_in_executor(THREADS, int)
    elif job.message == "task":
        await asyncio.wait([asyncio.create_task(asyncio.sleep(3600))])
    elif job.message == "pool":
        await loop.run_in_executor(THREADS, in_lock)
    elif job.message == "process pool":
        await loop.run_in_executor(PROCESSES, time.sleep, 3600)
    elif job.message == "subprocess":
        await (await asyncio.create_subprocess_exec(*SLEEPER, pass_fds=[lock])).wait()
    elif job.message == "gate":
        await asyncio.to_thread(wait_for_gate)
    elif isinstance(job.message, str):
        act(job.message, lock)
    else:
        await asyncio.sleep(0.002)
    os.close(lock)


def worker_of(client, handler, topic=None, **options):
    options = {"wait_ms": 200} | json.loads(os.environ["OPTIONS"]) | options
    worker = client.worker(topic or os.environ["TOPIC"], "c", **options)
    worker.handler(handler)
    return worker


def threads():
    return worker_of(Client.from_env(), handle)


def tasks():
    return worker_of(AsyncClient.from_env(), handle_async)


def both():
    return [
        threads(),
        worker_of(AsyncClient.from_env(), handle_async, f"{os.environ['TOPIC']}-other", time_limit_s=None),
    ]


def spread():
    return worker_of(Client.from_env(), handle, Spread(os.environ["TOPIC"], 2))


def with_unusual_values():
    class Text(str):
        __slots__ = ()

    return worker_of(Client.from_env(), handle, Text(os.environ["TOPIC"]), time_limit_s=Fraction(1, 2))


def with_token_function():
    return worker_of(Client(os.environ["FALCONQ_URL"], token=Path("token").read_text), handle)
