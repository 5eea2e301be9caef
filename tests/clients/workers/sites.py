"""Runs `falconq worker` in a folder with application.py, and finds every process that it has started."""

import itertools
import json
import os
import secrets
import shutil
import signal
import subprocess
import sys
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from falconq_cluster.client import Client
from tests.cluster.support.processes import free_ports
from tests.cluster.support.waiting import DEADLINE_SECONDS, wait_for

AT_ONCE = {"retry": {"minMs": 0, "maxMs": 0}}
_numbers = itertools.count()


@dataclass
class Site:
    """A folder with the application, a topic, and the means to run the command there."""

    url: str
    client: Client
    topic: str
    folder: Path
    stack: ExitStack
    mark: str
    port: int
    command: subprocess.Popen | None = None

    def start(self, name, *words, before=(), **options):
        environment = {"FALCONQ_URL": self.url, "TOPIC": self.topic, "OPTIONS": json.dumps(options), "MARK": self.mark}
        name = name if ":" in name else f"application:{name}"
        command = [*before, sys.executable, "-m", "falconq_cluster", "worker", name, *words]
        command += ["--health-address", f"127.0.0.1:{self.port}"]
        with (self.folder / "output").open("ab") as file:
            process = subprocess.Popen(command, cwd=self.folder, env=os.environ | environment, stdout=file, stderr=file)
        self.command = process
        self.stack.callback(self._end, process)
        return process

    def _end(self, process):
        process.kill()
        process.wait()
        for each in self.processes():
            with suppress(ProcessLookupError):
                os.kill(each, signal.SIGKILL)
        print(self.read("output")[-20_000:])

    def processes(self):
        """Returns the processes that descend from this test's command, by a secret in their environment."""
        found = []
        for each in Path("/proc").glob("[0-9]*/environ"):
            with suppress(OSError):
                found += [int(each.parent.name)] * (f"MARK={self.mark}".encode() in each.read_bytes())
        return found

    def read(self, name):
        return (self.folder / name).read_text() if (self.folder / name).exists() else ""

    def starts(self):
        """Returns the message, the delivery and the process of each start of a handler."""
        return [json.loads(line) for line in self.read("starts").splitlines(keepends=True) if line.endswith("\n")]

    def wait_for(self, what, is_true):
        """Fails at once if the command ends before the condition holds."""

        def holds():
            was_running = self.command.poll() is None
            is_met = is_true()
            assert is_met or was_running, f"the command has ended before: {what}"
            return is_met

        wait_for(what, holds)

    def wait_for_starts(self, count):
        self.wait_for(f"{count} handlers have started", lambda: len(self.starts()) >= count)

    def wait_for_output(self, text, count=1):
        self.wait_for(text, lambda: self.read("output").count(text) >= count)

    def wait_until_settled(self, dead_count=0, topic=None):
        def is_settled():
            seen = self.client.consumer(topic or self.topic, "c")
            is_empty = not seen.lag_count + seen.in_flight + seen.returned
            return is_empty and self.client.topic(topic or self.topic).dead_letter_count >= dead_count

        self.wait_for("each job has succeeded or is dead", is_settled)

    def errors(self):
        return {each.message: each.error for each in self.client.dead_letters(self.topic).dead_letters}

    def stop(self, process):
        process.terminate()
        assert process.wait(DEADLINE_SECONDS) == 0
        assert (self.processes(), self.read("overlaps")) == ([], "")


@contextmanager
def new_site(url, folder):
    """Its topic makes a dead letter of the first failure."""
    shutil.copy(Path(__file__).with_name("application.py"), folder)
    with Client(url, timeout_s=DEADLINE_SECONDS) as client, ExitStack() as stack:
        made = Site(url, client, f"t{next(_numbers)}", folder, stack, secrets.token_hex(16), *free_ports(1))
        client.put_topic(made.topic, AT_ONCE | {"maxDeliveries": 1})
        client.put_consumer(made.topic, "c")
        yield made
