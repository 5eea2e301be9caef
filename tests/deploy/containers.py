"""The image, built here, and containers of it on a network of their own.

Podman keeps its storage and networks under one directory, and the base image needs no registry.
Rules: nothing is shared with what else podman has on this machine, and `close` removes all of it; what a run left that
was killed is removed by the next one. The Dockerfile is built as it stands; only what its FROM names is made here, from
the packages of Debian and conda-forge.
"""

import json
import os
import random
import shutil
import subprocess
import tempfile
import time
from contextlib import AbstractContextManager, ExitStack
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path
from typing import Any

from tests.cluster.support.clients import Http
from tests.cluster.support.waiting import until
from tests.deploy.tools import ROOT, need, run, running, tool

BASE = "localhost/python:3.14-slim-trixie"
IMAGE = "localhost/falconq-cluster:test"
KUBE_STORAGE = Path(os.environ.get("KUBE_DIR", ROOT / "build/kube")).resolve() / "build"
"""If `make kube-test` has built its images, the base and all unchanged layers are read from here."""
BUILD_SECONDS = 1200
"""A build shares the processors with the other tests."""
CERTIFICATES = "/etc/ssl/certs/ca-certificates.crt"
CONF = """\
[containers]
default_ulimits = ["nofile=20000:20000", "nproc=16384:16384"]
[network]
default_subnet_pools = [{{"base" = "10.{pool}.0.0/16", "size" = 24}}]
"""
POOLS = range(100, 200)
"""Second numbers of the networks here. By itself each podman begins with the same one and sees only those in use: the
end of one run would take the addresses and rules of another one's."""
PLACE = Path(tempfile.gettempdir()) / "falconq-podman"
"""Directories of all runs, each named after its process."""
NEEDED = ("podman", "runc", "mmdebstrap", "micromamba", "iptables", "ip", "unshare")
HARDENED = (
    *("--read-only", "--cap-drop", "all", "--security-opt", "no-new-privileges"),
    *("--memory", "512m", "--cpus", "1", "--pids-limit", "100"),
)


class Podman:
    """One podman, apart from all others."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.network = f"fq{directory.name}"
        self._words = [
            *(tool("podman"), "--root", str(directory / "storage"), "--runroot", str(directory / "run")),
            *("--network-config-dir", str(directory / "networks"), "--runtime", "runc"),
        ]
        if (KUBE_STORAGE / "overlay-images").exists():
            self._words += ["--storage-driver", "overlay", "--storage-opt", f"overlay.imagestore={KUBE_STORAGE}"]
        self._environment = {**os.environ, "CONTAINERS_CONF": str(directory / "containers.conf")}

    @classmethod
    def create(cls) -> Podman:
        """A new one; those of processes that are gone are closed."""
        need(*NEEDED)
        for left in PLACE.glob("*-*"):
            if not Path("/proc", left.name.partition("-")[0]).exists():
                cls(left).close()
        taken = subprocess.run(["ip", "-o", "-4", "address"], check=True, capture_output=True, text=True).stdout
        pool = random.choice([number for number in POOLS if f" 10.{number}." not in taken])
        made = cls(PLACE / f"{os.getpid()}-{random.randrange(1000):03}")
        made.directory.mkdir(parents=True)
        (made.directory / "containers.conf").write_text(CONF.format(pool=pool))
        return made

    def __call__(self, *words: str, timeout: float = 120.0) -> str:
        """What it prints; asserts that it exits 0."""
        done = self.attempt(*words, timeout=timeout)
        assert done.returncode == 0, f"podman {' '.join(words)} exited with {done.returncode}:\n{done.stderr}"
        return done.stdout.strip()

    def attempt(self, *words: str, timeout: float = 120.0) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [*self._words, *words],
            cwd=ROOT,
            env=self._environment,
            capture_output=True,
            text=True,
            timeout=timeout,
            check=False,
        )

    def serving(self, socket: Path) -> AbstractContextManager[None]:
        """Within it a process answers on the socket as docker does."""
        words = [*self._words, "system", "service", "--time", "0", f"unix://{socket}"]
        return running(words, env=self._environment)

    def inspect(self, name: str) -> dict[str, Any]:
        (found,) = json.loads(self("inspect", name))
        return dict(found)

    def make_base(self) -> None:
        """Makes a stand-in for the image that the Dockerfile's FROM names, so that no registry need be reachable."""
        if self.attempt("image", "exists", BASE).returncode == 0:
            return
        root = self.directory / "root.tar"
        run(Path(__file__).with_name("base.sh"), BASE.removeprefix("localhost/"), root, timeout=BUILD_SECONDS)
        self("import", str(root), BASE, timeout=BUILD_SECONDS)
        root.unlink()

    def build(self) -> None:
        self(
            *("build", "--format", "docker", "--pull-never", "--network=host"),
            *(("-v", f"{CERTIFICATES}:{CERTIFICATES}:ro") if Path(CERTIFICATES).exists() else ()),
            *("-f", "deploy/docker/Dockerfile", "-t", IMAGE, "."),
            timeout=BUILD_SECONDS,
        )

    def close(self) -> None:
        """Remove containers, networks and storage."""
        with ExitStack() as steps:  # In reverse, and each also when one before it took too long.
            steps.callback(shutil.rmtree, self.directory, ignore_errors=True)
            steps.callback(self.attempt, "rmi", "--all", "--force")
            steps.callback(self.attempt, "network", "rm", "--force", self.network)
            steps.callback(self.attempt, "rm", "--all", "--force", "--time", "0")


_NUMBERS = count(100)
"""Ends of addresses that no container gets by itself."""


@dataclass(slots=True)
class Container:
    """One node in a container."""

    podman: Podman
    name: str
    environment: dict[str, str] = field(default_factory=dict)
    address: str = ""

    @property
    def url(self) -> str:
        return f"http://{self.address}:8080"

    def run(self, *words: str) -> None:
        """Start it as a hardened container, on the network under its name."""
        settings = [word for item in self.environment.items() for word in ("--env", "=".join(item))]
        place = ("--name", self.name, "--hostname", self.name, "--volume", f"{self.name}:/var/lib/falconq")
        self.podman("run", "--detach", *place, *HARDENED, *words, *settings, IMAGE)

    def join(self, network: str) -> tuple[str, ...]:
        return ("--network", network, "--network-alias", self.name)

    def find(self) -> None:
        """Look up the present address."""
        networks = self.podman.inspect(self.name)["NetworkSettings"]["Networks"]
        self.address = networks[self.podman.network]["IPAddress"] if self.podman.network in networks else ""

    def leave_network(self) -> None:
        self.podman("network", "disconnect", "--force", self.podman.network, self.name)

    def rejoin_network(self) -> None:
        """With an address that nobody had before; it is running or stopped."""
        address = f"{self.address.rpartition('.')[0]}.{next(_NUMBERS)}"
        self.podman("network", "connect", "--ip", address, "--alias", self.name, self.podman.network, self.name)
        self.address = address

    def start(self) -> None:
        self.podman("start", self.name)
        self.find()

    def stop(self, grace_seconds: int) -> tuple[int, float]:
        """SIGTERM, and SIGKILL after the grace period; exit code, and how long it took."""
        started = time.monotonic()
        self.podman("stop", "--time", str(grace_seconds), self.name)
        return self.exit_code, time.monotonic() - started

    @property
    def exit_code(self) -> int:
        return int(self.podman.inspect(self.name)["State"]["ExitCode"])

    @property
    def log(self) -> str:
        done = self.podman.attempt("logs", self.name)
        return done.stdout + done.stderr


def cluster_of(podman: Podman, *names: str) -> list[Container]:
    """Nodes that know each other by name; not started."""
    peers = ",".join(f"{name}={name}:7000" for name in names)
    shared = {
        "FALCONQ_PEERS": peers,
        "FALCONQ_RAFT_ADDRESS": "0.0.0.0:7000",
        "FALCONQ_INSECURE": "true",
        "FALCONQ_CLUSTER_SECRET": "made-for-this-test-alone",
    }
    return [Container(podman, name, {**shared, "FALCONQ_NODE_ID": name}) for name in names]


async def wait_ready(http: Http, nodes: list[Container]) -> None:
    async def probe() -> bool:
        answers = [await http.ask(node, "/readyz") for node in nodes]
        return all(answer is not None and answer.status == 200 for answer in answers)

    await until(f"{[node.name for node in nodes]} are ready", probe)
