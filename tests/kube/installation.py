"""A reader's checkout and shell, and the cluster that the reader installs from it."""

import base64
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import yaml

from falconq_cluster import __version__
from tests.history import ROOT
from tests.kube import faults
from tests.kube.guides import block
from tests.kube.kubectl import DEADLINE_SECONDS, image, items, kubectl, start_idle_pod, until

EXAMPLE_IMAGE = "registry.example/team/falconq-cluster"
NODES = "app.kubernetes.io/name in (falconq,falconq-shard)"
LOAD = Path(__file__).with_name("load.py")
PROCEDURE_SECONDS = 2400
MAKE_VARIABLES = ("MAKEFLAGS", "MAKELEVEL", "ARGS", "NAME", "IMAGE", "BASE", "OVERLAY", "CONTEXT", "TIMEOUT", "SHARD")


def copy_checkout(directory: Path) -> None:
    """Copies what the guides use."""
    for name in ("k8s", "chaos"):
        shutil.rmtree(directory / name, ignore_errors=True)
        shutil.copytree(ROOT / name, directory / name, ignore=shutil.ignore_patterns("__pycache__"))
    shutil.copy(ROOT / "Makefile", directory)


class Installation:
    """The guides' commands run as written, except for the names of the images and the namespaces."""

    def __init__(self, directory: Path, namespace: str, *, has_shards: bool = False) -> None:
        self.directory, self.namespace, self.has_shards = directory, namespace, has_shards
        self.clients = f"{namespace}-shop"
        self.families = ["f0", "f1", "f2"] if has_shards else ["f0"]
        """Each shard has one of these."""
        self.client_environment = {"FALCONQ_URL": f"http://falconq.{namespace}:8080"}
        copy_checkout(directory)

    def adapted(self, text: str) -> str:
        name, _, tag = image().rpartition(":")
        text = text.replace(EXAMPLE_IMAGE, name).replace(__version__, tag).replace("~/", f"{self.directory}/")
        text = re.sub(r"(-n |namespace:? |NAMESPACE=)falconq\b", rf"\g<1>{self.namespace}", text)
        return re.sub(r"(-n|namespace:?) shop\b", rf"\1 {self.clients}", text)

    @contextmanager
    def shell(self, commands: str, **variables: str) -> Iterator[subprocess.Popen]:
        environment = {name: value for name, value in os.environ.items() if name not in MAKE_VARIABLES}
        environment |= {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", "NAMESPACE": self.namespace}
        with subprocess.Popen(
            ["bash", "-euo", "pipefail", "-c", self.adapted(commands)],
            cwd=self.directory,
            env=environment | variables,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
        ) as process:
            try:
                yield process
            finally:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)

    def run(self, commands: str, *, typed: str = "", fails: bool = False, **variables: str) -> str:
        """Returns what the commands print. They must succeed, or fail if `fails` is set."""
        print(f"{time.strftime('%T')} $ {self.adapted(commands)}")
        with self.shell(commands, **variables) as process:
            output, _ = process.communicate(typed, timeout=PROCEDURE_SECONDS)
        print(output)
        assert bool(process.returncode) == fails, f"The exit code was {process.returncode}:\n{output[-3000:]}"
        return output

    def k(self, *words: str, **options) -> str:
        return kubectl("-n", self.namespace, *words, **options)

    def falconq(self, *words: str, pod: str = "falconq-0") -> str:
        return self.k("exec", pod, "--", "falconq", *words)

    def status(self) -> dict:
        return json.loads(self.falconq("cluster", "status", "--json"))

    def messages(self, topic: str, pod: str = "falconq-0") -> list[str]:
        lines = self.falconq("consume", topic, f"reader-{time.monotonic_ns()}", "--all", pod=pod).splitlines()
        return list(map(json.loads, lines))

    def secret(self, name: str, key: str, namespace: str = "") -> str:
        found = json.loads(kubectl("-n", namespace or self.namespace, "get", "secret", name, "-o", "json"))
        return base64.b64decode(found["data"][key]).decode()

    def pods(self) -> dict[str, dict]:
        return {pod["metadata"]["name"]: pod for pod in items(self.namespace, "pods", "-l", NODES)}

    def containers(self) -> dict[str, str]:
        """Returns the ids of the nodes' ready containers, which change with any kind of restart."""
        found = {name: pod["status"].get("containerStatuses", [{}])[0] for name, pod in self.pods().items()}
        return {name: container["containerID"] for name, container in found.items() if container.get("ready")}

    def crash(self, name: str) -> None:
        """Kills a node's container, and waits until its successor is ready."""
        before = until(f"{name} is ready", lambda: self.containers().get(name))
        faults.kill_container(self.pods()[name], self.clients)
        until(f"{name} runs again", lambda: self.containers().get(name) not in (None, before))

    def write_values(self, name: str, /, **values: object) -> dict:
        """Writes the chart's values for the test's image and for a single machine, and returns them."""
        repository, _, tag = image().rpartition(":")
        values |= {"image": {"repository": repository, "tag": tag}, "placement": {"oneMachine": True}}
        (self.directory / name).write_text(yaml.safe_dump(values))
        return values

    def append(self, name: str, text: str) -> None:
        with (self.directory / name).open("a") as file:
            file.write(text)

    def connect_client(self, token: str = "") -> None:
        """Starts a client's pod in another namespace, with the guide's label, and its token unless one is given."""
        kubectl("create", "namespace", self.clients)
        commands = block("operate/helm.md", "label namespace shop")
        self.run(commands.splitlines()[0] if token else commands)
        start_idle_pod(self.clients, "client")
        self.client_environment["FALCONQ_TOKEN"] = token or self.secret("falconq-token", "token", self.clients)

    def in_client(self, *command: str) -> list[str]:
        """Returns kubectl's arguments for a command in the client's pod."""
        variables = [f"{name}={value}" for name, value in self.client_environment.items()]
        return ["-n", self.clients, "exec", "-i", "client", "--", "env", *variables, *command]

    @contextmanager
    def under_load(self, name: str, *, is_seamless: bool = False) -> Iterator[None]:
        """A client publishes to every shard before, during and after the block. No acknowledged message may be lost.

        With `is_seamless`, no publish may fail either.
        """
        topics = [f"{family}.{name}" for family in self.families]
        command = ["kubectl", *self.in_client("python", "-c", LOAD.read_text(), *topics)]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        with subprocess.Popen(command, text=True, **pipes) as load:
            try:
                first = load.stdout.readline()
                assert first == "started\n", first + load.communicate(timeout=DEADLINE_SECONDS)[0]
                yield
                output, _ = load.communicate(timeout=DEADLINE_SECONDS)
            finally:
                load.kill()
        print(f"The load of {name}: {output}")
        assert (load.returncode, " 0 lost, 0 duplicated" in output) == (0, True), output
        assert not is_seamless or "errors: {}" in output, output
