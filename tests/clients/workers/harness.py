"""Runs a worker program in any language for one scenario, and collects what it reports.

A program gets one argument, a JSON object:

| field | meaning |
|---|---|
| `url`, `topic`, `consumer` | What the worker pulls from. If `consumer` is null, the worker names none. |
| `mode` | `run`, `drain`, or `twice`, which runs the same worker again after its first run. |
| `options` | The worker's options by their names in TypeScript, such as `concurrency`, `timeLimitMs` and `only`. |
| `timeoutMs` | The client's timeout, if it is not the default. |
| `token` | The client's token, if it has one. |
| `handlesBatches` | If true, a Python worker has a batch handler, which takes the steps of one job after the other. |
| `tokenCalls` | If present, the token is a function. Its first calls do what this list says: `raise` or `hang`. |
| `gate` | The path of a file that the test creates to let handlers go on. |

It prints one JSON object on each line, whose `event` is one of these:

| event | when | other fields |
|---|---|---|
| `started`, `ended` | A handler begins, and it is about to return. | `name`; at first `tenant`, `jobId`, `progress` |
| `told`, `freed` | The step `heed` has ended, and the variable of `keep` was freed. | `isRequested` for the former |
| `blocking` | A handler begins the step `block`. | none |
| `log` | The worker logs at level `info` or above. | `level` (`info`, `warn` or `error`), `text`, `tenant` |
| `returned` | `run` or `drain` has returned. | the `count` that `drain` has returned |

The `tenant` is a variable of the context, and `nobody` when the worker starts.

SIGINT and SIGTERM stop the worker in the way that the manual shows. The line `stop` on the standard input makes the
program wait for `stop`, and then end its process at once with code 0. If `run` raises, the exit code is not 0.

A message is `{"name": …, "steps": [[step, argument], …]}`, and its handler takes these steps:

| step | the handler |
|---|---|
| `sleep` | waits for so many milliseconds, and lets other handlers run. |
| `block` | waits for so many milliseconds without yielding to the event loop. |
| `wait` | waits for the gate, lets other handlers run, and can be cancelled if the language allows it. |
| `hang` | waits for the gate in a function named `hang`, lets other handlers run, and ignores cancellation. |
| `freeze` | waits for the gate in a function named `freeze`, without yielding to the event loop. |
| `offload` | waits for a thread of a pool, which waits for the gate. |
| `heed` | waits until the job says that it is cancelled, and goes on. |
| `count` | counts from the job's progress to this number, and reports each as its progress. |
| `oversize` | reports a progress that is too large, and then one that is no JSON, and has a `refused` event for each. |
| `forward` | forwards its name to this topic, with the job's key. |
| `spawn` | takes `[topic, count, size]`, and forwards so many jobs without steps, named `NAME.0` and so on. |
| `join` | forwards one job for each list of steps to its own topic, with a final job that takes the step `gather`. |
| `gather` | has a `gathered` event with the `results` of the steps before it, each cut to four characters. |
| `publish` | publishes its name to this topic with the worker's client. |
| `cancelled` | raises `Cancelled`. |
| `tenant` | sets the tenant. |
| `keep` | has a variable that reports when it is freed. |
| `stop` | stops its worker. |
| `die` | kills its process. |
| `give` | will return an exception: `retry`, `postpone`, `reject` or `error`. |
| `exit` | calls the language's function that ends a program by an exception, with code 0. |
| `raise` | raises the oddity with this number, from 0 to `ODDITY_COUNT - 1`. Each language has its own list. |
| `return` | will return this JSON value. Without such a step, it returns nothing. |
| `large` | will return a string of so many `x`. |
| `odd` | will return the value with this number, from 0 to `ODD_RESULT_COUNT - 1`, which its client can't encode. |
| `fail` | raises an error from a function named `origin`, which has called itself so many times. |
| `reject` | raises `RejectMessage` from a function named `origin`. |
"""

import json
import os
import signal
import subprocess
import threading
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from falconq_cluster.client import Client, Consumer, NewMessage
from tests.clients.workers.link import Link, link
from tests.cluster.support.processes import Node, free_ports
from tests.cluster.support.waiting import DEADLINE_SECONDS, wait_for

CONSUMER = "c"
ODDITY_COUNT = 6
ODD_RESULT_COUNT = 3
NO_RETRY = {"retry": {"minMs": 3_600_000, "maxMs": 3_600_000}}
"""A failed message stays away for the rest of the scenario."""


def children_of(process_id: int) -> list[int]:
    found = []
    for each in Path("/proc").glob("[0-9]*/stat"):
        with suppress(OSError):
            found += [int(each.parent.name)] * (int(each.read_bytes().rpartition(b")")[2].split()[1]) == process_id)
    return found


class Program:
    """A worker's process."""

    def __init__(self, command: Sequence[str], directory: Path, errors: Path) -> None:
        self._errors = errors
        with errors.open("ab") as stderr:
            self.process = subprocess.Popen(
                command, cwd=directory, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=stderr
            )
        self._events: list[dict[str, Any]] = []
        self._reader = threading.Thread(target=lambda: any(map(self._read, self.process.stdout)))
        self._reader.start()

    def _read(self, line: bytes) -> None:
        self._events.append(json.loads(line))

    def events(self, kind: str) -> list[dict[str, Any]]:
        return [each for each in self._events.copy() if each["event"] == kind]

    def names(self, kind: str) -> Counter[str]:
        """Returns how often the handler of each message has `started` or `ended`."""
        return Counter(each["name"] for each in self.events(kind))

    def logged(self, *parts: object, levels: Sequence[str] = ("warn", "error")) -> list[str]:
        """Returns the lines of the log that contain all these parts."""
        texts = [each["text"] for each in self.events("log") if each["level"] in levels]
        return [text for text in texts if all(str(part) in text for part in parts)]

    def wait_for(self, what: str, is_true: Callable[[], object]) -> None:
        """Fails at once if the process ends before the condition holds."""

        def holds():
            was_running = self._reader.is_alive()
            is_met = is_true()  # A condition may hold only for a moment, so it is not asked again.
            assert is_met or was_running, f"the worker has ended before: {what}"
            return is_met

        wait_for(what, holds)

    def wait_for_starts(self, count: int) -> None:
        self.wait_for(f"{count} handlers have started", lambda: len(self.events("started")) >= count)

    def tell(self, line: str) -> None:
        self.process.stdin.write(f"{line}\n".encode())
        self.process.stdin.flush()

    def exit_code(self) -> int:
        code = self.process.wait(DEADLINE_SECONDS)
        self._reader.join()
        return code

    def close(self) -> None:
        """Ends the process, and prints what pytest shows if the scenario has failed."""
        children = children_of(self.process.pid) if self.process.poll() is None else []
        self.process.kill()
        for child in children:  # Those of a supervisor would first let their handlers finish.
            with suppress(ProcessLookupError):
                os.killpg(child, signal.SIGKILL)
        self.exit_code()
        with suppress(OSError), self.process:
            print(*self._events[-60:], self._errors.read_text()[-4000:], sep="\n")


@dataclass
class Stage:
    """What a scenario has: a topic of its own on the shared node, and the means to start workers of one kind."""

    command: Sequence[str]
    directory: Path
    """The program's working directory."""
    node: Node
    client: Client
    topic: str
    scratch: Path
    stack: ExitStack
    names: list[str] = field(default_factory=list)
    """The names of the published messages."""

    def declare(self, topic: dict[str, Any] | None = None, consumer: dict[str, Any] | None = None) -> None:
        self.client.put_topic(self.topic, NO_RETRY | (topic or {}))
        self.client.put_consumer(self.topic, CONSUMER, consumer)

    def publish(
        self, *steps: Sequence[object], count: int = 1, size: int = 0, is_kept: bool = False, key: str | None = None
    ) -> list[str]:
        """Publishes messages of about `size` bytes whose handlers take these steps, and returns their ids."""
        names = [f"m{len(self.names) + number}" for number in range(count)]
        self.names += names
        values = [{"name": name, "steps": steps, "padding": "x" * size} for name in names]
        messages = [
            NewMessage(each, partition_key=key, keep_outcome_ms=3_600_000 if is_kept else None) for each in values
        ]
        return [each.id for each in self.client.publish_batch(self.topic, messages, atomic=True)]

    def start(self, *, mode: str = "run", program: dict[str, Any] | None = None, **options: object) -> Program:
        """Starts a worker with these options, or the default for None. `program` has further fields of its argument."""
        argument = {"url": self.node.url, "topic": self.topic, "consumer": CONSUMER, "mode": mode}
        given = {name: value for name, value in {"waitMs": 100, **options}.items() if value is not None}
        argument |= {"options": given, "gate": str(self.scratch / "gate"), **(program or {})}
        started = Program([*self.command, json.dumps(argument)], self.directory, self.scratch / "stderr")
        self.stack.callback(started.close)
        return started

    def link(self, *, bits_per_second: float | None = None) -> Link:
        return self.stack.enter_context(link(self.node.http_port, bits_per_second))

    def open_gate(self) -> None:
        (self.scratch / "gate").touch()

    def consumer(self) -> Consumer:
        return self.client.consumer(self.topic, CONSUMER)

    def errors(self) -> str:
        """Returns the last errors that the consumer has stored."""
        return "\n".join(each.error for each in self.consumer().last_errors)

    def wait_until_settled(self, worker: Program) -> None:
        """Waits until each message is acknowledged or has failed."""

        def is_settled() -> bool:
            seen = self.consumer()
            return not seen.lag_count and not seen.in_flight and seen.returned <= seen.failed

        worker.wait_for("all messages are settled", is_settled)

    def assert_each_ran_once(self, worker: Program) -> None:
        self.wait_until_settled(worker)
        assert self.consumer().failed == 0, self.errors()
        worker.wait_for("all handlers have ended", lambda: len(worker.names("ended")) == len(self.names))
        assert worker.names("started") == worker.names("ended") == Counter(self.names)

    def assert_released(self, count: int) -> None:
        """Asserts that no message is leased or has failed, and that so many can be pulled at once."""
        seen = self.consumer()
        assert (seen.in_flight, seen.failed) == (0, 0)
        assert [each.delivery_count for each in self.client.pull(self.topic, CONSUMER, count=400)] == [1] * count


def with_own_node(stage: Stage, **settings: object) -> Stage:
    """Returns the stage with a new node."""
    node = Node("n1", stage.scratch, *free_ports(1), 0, settings=settings)
    node.start()
    stage.stack.callback(node.kill)
    own = replace(stage, node=node, client=stage.stack.enter_context(Client(node.url, timeout_s=DEADLINE_SECONDS)))
    own.declare()
    return own


def wait_for_extensions(worker: Program, link: Link, count: int) -> None:
    """Lets the worker's own time pass."""
    wanted = link.extension_count + count
    worker.wait_for(f"{count} more extensions", lambda: link.extension_count >= wanted)
