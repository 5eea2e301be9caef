"""Meters are publishers that record how long each of their publishes waits. The judge checks their messages too.

An address has a meter of its own, which retries there and nowhere else. So an address that hangs delays no other.

A client library runs in a process of its own, and knows all members. It reads a line with a JSON list of numbers,
publishes them at once, and writes a line with their results. The first number goes through a client that lasts. Each
other one goes through a new client that begins at the next member, so some client always meets the fault.
"""

import asyncio
import json
import shutil
import subprocess
import sys
import time
from collections.abc import Iterable
from functools import partial
from pathlib import Path

from chaos.clients.workloads import RETRY_SECONDS, Clients

PYTHON, TYPESCRIPT = "Python client", "TypeScript client"
PACE_SECONDS = 0.04
HERE = Path(__file__).parent
ROOT = HERE.parents[1]
NO_TYPESCRIPT = "The TypeScript client is left out. It needs Node.js, and 'npm install' in clients/typescript."


class NoTypeScriptError(Exception):
    """A run needs the TypeScript client, which can't be built or run here."""


def library_commands(directory: Path) -> dict[str, list[str]]:
    """Returns the command of each client library that can run here. TypeScript is compiled into the directory."""
    commands = {PYTHON: [sys.executable, "-m", "chaos.clients.python_client"]}
    if typescript := typescript_command(directory, HERE / "typescript_client.mjs"):
        commands[TYPESCRIPT] = typescript
    return commands


def typescript_command(directory: Path, program: Path) -> list[str] | None:
    """Compiles the TypeScript client into the directory, and returns the command of a program that uses it.

    It returns None if Node.js or the compiler is missing.
    """
    source, compiled = ROOT / "clients/typescript", directory / "typescript"
    compilers = (shutil.which(folder / "node_modules/.bin/tsc") for folder in (source, ROOT / ".venv-tools"))
    compiler, node = next(filter(None, compilers), None), shutil.which("node")
    if not compiler or not node:
        return None
    subprocess.run([compiler, "--project", source, "--outDir", compiled, "--noCheck"], check=True)
    shutil.copy(source / "package.json", compiled)
    return [node, str(program), str(compiled / "index.js")]


class Meters:
    """The meters of one history."""

    def __init__(self, clients: Clients) -> None:
        self._clients = clients
        self._processes: list[asyncio.subprocess.Process] = []
        self._measured: dict[str, bool] = {}
        """Whether each meter has recorded a wait."""

    def start_addresses(self, names: Iterable[str]) -> None:
        for name in names:
            self._start(name)
            self._clients.start_clients(partial(self._measure_address, name), 1)

    async def start_library(self, name: str, command: list[str], urls: list[str]) -> None:
        process = await asyncio.create_subprocess_exec(
            *command, self._clients.topic, *urls, stdin=subprocess.PIPE, stdout=subprocess.PIPE, cwd=ROOT
        )
        self._processes.append(process)
        self._start(name)
        lanes = [self._clients.new_client() for _ in range(len(urls) + 1)]
        self._clients.start_clients(lambda _client: self._measure_library(name, process, lanes), 1)

    async def have_all_measured(self) -> bool:
        return all(self._measured.values())

    async def close(self) -> None:
        for process in self._processes:
            if process.returncode is None:
                process.kill()
            await process.communicate()

    def _start(self, name: str) -> None:
        self._measured[name] = False
        self._clients.note("info", "meter", node=name)

    def _record(self, name: str, waited_ns: int) -> None:
        self._measured[name] = True
        self._clients.note("info", "waited", node=name, waited=waited_ns)

    async def _measure_address(self, name: str, client: int) -> bool:
        clients, start_ns = self._clients, time.monotonic_ns()
        while (await clients.publish(client, 0, clients.topic, name))[0] != "ok" and not clients.is_over.is_set():
            await asyncio.sleep(RETRY_SECONDS)
        self._record(name, time.monotonic_ns() - start_ns)
        await asyncio.sleep(PACE_SECONDS)
        return True

    async def _measure_library(self, name: str, process: asyncio.subprocess.Process, lanes: list[int]) -> bool:
        """A call that fails does not end the wait, which then lasts until all clients have succeeded."""
        start_ns = time.monotonic_ns()
        waited_ns = await self._publish_all(name, process, lanes)
        while waited_ns is None:
            await asyncio.sleep(RETRY_SECONDS)
            if self._clients.is_over.is_set() or await self._publish_all(name, process, lanes) is not None:
                waited_ns = time.monotonic_ns() - start_ns
        self._record(name, waited_ns)
        await asyncio.sleep(PACE_SECONDS)
        return True

    async def _publish_all(self, name: str, process: asyncio.subprocess.Process, lanes: list[int]) -> int | None:
        """Returns the longest wait in nanoseconds, or None if a call has failed."""
        assert process.stdin is not None
        assert process.stdout is not None
        clients = self._clients
        values = [clients.new_value() for _ in lanes]
        for p, v in zip(lanes, values, strict=True):
            clients.note("invoke", "publish", p=p, v=v, topic=clients.topic, node=name, keyed=True)
        process.stdin.write(f"{values}\n".encode())
        if not (line := await process.stdout.readline()):
            raise RuntimeError(f"the process of the {name} has ended")
        results = json.loads(line)
        for p, result in zip(lanes, results, strict=True):
            if "error" in result:
                clients.note("unknown", "publish", p=p, detail=result["error"][:100])
            else:
                clients.note("ok", "publish", p=p, partition=result["partition"], offset=result["offset"])
        return None if any("error" in result for result in results) else max(result["waited"] for result in results)
