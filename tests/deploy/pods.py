"""A kubelet and a StatefulSet controller, as far as pods of processes need them.

Rules: command, environment, ports and probes are the rendered ones, nothing is added; each pod has a network and a
volume of its own. `close` ends every process by its pid.
"""

import asyncio
import contextlib
import signal
import subprocess
import sys
import time
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

import aiohttp

from tests.cluster.support.waiting import until
from tests.deploy.netns import PodNetwork
from tests.deploy.podspec import PodSpec, Probe, Resources, pod_spec
from tests.deploy.tools import ROOT, only

ADMIN_TOKEN = "the-admin-token-of-these-tests"
SECRETS = {
    "falconq-cluster-secret": {"secret": "made-for-this-test-alone"},
    "falconq-admin-token": {"token": ADMIN_TOKEN},
}
MOUNT = """\
while [ "$1" != -- ]; do
  directory=${2%/*}
  [ -d "$directory" ] || { mount -t tmpfs none "${directory%/*}" && mkdir "$directory"; } || exit 1
  [ "$directory" = "$last" ] || mount -t tmpfs none "$directory" || exit 1
  last=$directory
  mkdir "$2" && mount --bind "$1" "$2" && shift 2 || exit 1
done
shift
exec setpriv --pdeathsig KILL "$@"
"""
OK = range(200, 400)
KILL_SECONDS = 60.0
LAST_SECONDS = 2.0
"""What a container has left at least when its hook took all of the grace period."""


def mounted(places: Mapping[Path, str], command: list[str]) -> list[str]:
    """The command with these directories mounted at these paths, in a mount namespace that it has to itself."""
    pairs = [word for path, place in places.items() for word in (str(path), place)]
    return ["sh", "-c", MOUNT, "sh", *pairs, "--", *command]


@dataclass(frozen=True, slots=True)
class Image:
    """What pods run: a name, and a directory with the program."""

    name: str
    programs: Path


class Pod:
    """One pod: its process, and what the probes say."""

    def __init__(self, spec: PodSpec, network: PodNetwork, directory: Path, address: str, image: Image) -> None:
        self.spec = spec
        self.image = image
        self.address = address
        self.is_ready = False
        self.was_unready_since_start = False
        self.restart_count = 0
        self.exit_codes: list[int] = []
        self.pre_stopped: tuple[int, str] | None = None
        """What the hook before the end said, once it did."""
        self.volume = directory / spec.name
        self.log = directory / f"{spec.name}.log"
        self._is_ending = False
        """A probe that was under way makes it ready no more."""
        self._network = network
        self._process: subprocess.Popen[bytes] | None = None
        self._supervisor: asyncio.Task[None] | None = None
        self.volume.mkdir(exist_ok=True)
        self._places = {self.volume: spec.mount}
        for number, (place, files) in enumerate(spec.secrets.items()):
            path = directory / f"{spec.name}-secret{number}"
            path.mkdir(exist_ok=True)
            self._places[path] = place
            for name, text in files.items():
                (path / name).write_text(text)

    @property
    def name(self) -> str:
        return self.spec.name

    @property
    def url(self) -> str:
        return f"{self.spec.probes['readiness'].scheme}://{self.address}:{self.spec.ports['http']}"

    @property
    def process(self) -> subprocess.Popen[bytes]:
        assert self._process is not None
        return self._process

    def start(self) -> None:
        """Run the container, and the probes on it, until `delete` or `kill`."""
        self._is_ending = False
        self._run()
        self._supervisor = asyncio.create_task(self._supervise())

    def _run(self) -> None:
        spec = self.spec
        words = [*self._network.enter(spec.name), *mounted(self._places, spec.command)]
        with self.log.open("ab") as log:
            self._process = subprocess.Popen(
                words, env=self._environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )

    @property
    def _environment(self) -> dict[str, str]:
        return {**self.spec.environment, "PATH": f"{self.image.programs}:/usr/sbin:/usr/bin:/sbin:/bin"}

    async def execute(self, *command: str, timeout: float = 60.0) -> tuple[int, str]:
        """As `kubectl exec`: exit code and what it said. Raises: TimeoutError, and then it was killed."""
        words = ["nsenter", "--target", str(self.process.pid), "--mount", "--net", "--", *command]
        running = await asyncio.create_subprocess_exec(
            *words, env=self._environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
        )
        try:
            async with asyncio.timeout(timeout):
                said, _ = await running.communicate()
        finally:
            if running.returncode is None:
                running.kill()
                await running.wait()
        assert running.returncode is not None
        return running.returncode, said.decode()

    async def delete(self) -> int:
        """As `kubectl delete pod`: out of the endpoints, preStop, SIGTERM, and SIGKILL after the grace period."""
        await self._stop_probing()
        began = time.monotonic()
        with contextlib.suppress(TimeoutError):
            self.pre_stopped = await self.execute(*self.spec.pre_stop, timeout=self.spec.grace_seconds)
        return await self._end(max(LAST_SECONDS, began + self.spec.grace_seconds - time.monotonic()))

    async def kill(self) -> None:
        """The machine is gone."""
        await self._stop_probing()
        if self._process is not None:
            self._process.kill()
            await asyncio.to_thread(self._process.wait, KILL_SECONDS)

    async def _stop_probing(self) -> None:
        self.is_ready, self._is_ending = False, True
        if self._supervisor is not None:
            self._supervisor.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await self._supervisor
            self._supervisor = None

    async def _end(self, grace_seconds: float) -> int:
        self.process.send_signal(signal.SIGTERM)
        try:
            code = await asyncio.to_thread(self.process.wait, grace_seconds)
        except subprocess.TimeoutExpired:
            self.process.kill()
            code = await asyncio.to_thread(self.process.wait, KILL_SECONDS)
        self.exit_codes.append(code)
        return code

    async def _supervise(self) -> None:
        """One container after another, as restartPolicy Always wants it."""
        while True:
            self.is_ready = self.was_unready_since_start = False
            probing = asyncio.create_task(self._probe_all())
            try:
                while not probing.done() and self.process.poll() is None:
                    await asyncio.wait({probing}, timeout=0.1)
                if probing.done():
                    await self._end(probing.result().grace_seconds)
                else:
                    self.exit_codes.append(self.process.returncode)
            finally:
                probing.cancel()
            self.restart_count += 1
            self._run()

    async def _probe_all(self) -> Probe:
        """Returns the probe that failed too often."""
        async with aiohttp.ClientSession() as session:
            startup = self.spec.probes["startup"]
            failures = 0
            while not await self._passes(session, startup):
                failures += 1
                if failures >= startup.failure_threshold:
                    return startup
                await asyncio.sleep(startup.period_seconds)
            reading = asyncio.create_task(self._keep_readiness(session))
            try:
                liveness = self.spec.probes["liveness"]
                failures = 0
                while failures < liveness.failure_threshold:
                    await asyncio.sleep(liveness.period_seconds)
                    failures = 0 if await self._passes(session, liveness) else failures + 1
                return liveness
            finally:
                reading.cancel()

    async def _keep_readiness(self, session: aiohttp.ClientSession) -> None:
        readiness = self.spec.probes["readiness"]
        failures = 0
        while True:
            if await self._passes(session, readiness):
                failures = 0
                self.is_ready = not self._is_ending
            else:
                failures += 1
                self.was_unready_since_start = True
                self.is_ready = self.is_ready and failures < readiness.failure_threshold
            await asyncio.sleep(readiness.period_seconds)

    async def _passes(self, session: aiohttp.ClientSession, probe: Probe) -> bool:
        limit = aiohttp.ClientTimeout(total=probe.timeout_seconds)
        # A connection of its own for each probe, as a kubelet does it.
        head = {"Connection": "close"}
        try:
            # Without a look at the certificate, as a kubelet does it.
            url = f"{probe.scheme}://{self.address}:{probe.port}{probe.path}"
            async with session.get(url, timeout=limit, headers=head, ssl=False) as answer:
                return answer.status in OK
        except aiohttp.ClientError, TimeoutError, OSError:
            return False


class Pods:
    """The pods of one rendered StatefulSet."""

    def __init__(self, directory: Path, resources: Resources, secrets: Mapping[str, dict[str, str]]) -> None:
        """`secrets` are in the namespace beside that of the cluster."""
        self.secrets = {**SECRETS, **secrets}
        self.directory = directory
        self.resources = resources
        self.network = PodNetwork()
        self.pods: dict[str, Pod] = {}
        self._known: set[str] = set()
        """Pods that have a network, also removed ones."""
        self.image = self.install("this-source", ROOT)

    def install(self, name: str, source: Path) -> Image:
        """Pods that are added from now on run the program of this directory."""
        self.image = Image(name, self.directory / "images" / name)
        self.image.programs.mkdir(parents=True)
        program = self.image.programs / "falconq"
        program.write_text(f'#!/bin/sh\ncd "{source}" && exec "{sys.executable}" -m falconq_cluster "$@"\n')
        program.chmod(0o755)
        return self.image

    def add(self, ordinal: int) -> Pod:
        """Start the pod of this ordinal; a known one gets a new address, as a rescheduled pod does."""
        name = f"falconq-{ordinal}"
        stateful = only(self.resources, "StatefulSet")
        host = f"{name}.{stateful['spec']['serviceName']}"
        names = [host, f"{host}.{stateful['metadata']['namespace']}.svc"]
        is_known = name in self._known
        self._known.add(name)
        address = self.network.move(name) if is_known else self.network.add(name, names=names)
        spec = pod_spec(self.resources, name, secrets=self.secrets, address=address)
        pod = self.pods[name] = Pod(spec, self.network, self.directory, address, self.image)
        pod.start()
        return pod

    def start(self) -> list[Pod]:
        """All replicas at once."""
        return [self.add(ordinal) for ordinal in range(only(self.resources, "StatefulSet")["spec"]["replicas"])]

    async def wait_ready(self, pods: list[Pod]) -> float:
        """Waits until the probes of all say so; how long that took."""
        started = time.monotonic()

        async def probe() -> bool:
            return all(pod.is_ready for pod in pods)

        await until(f"{[pod.spec.name for pod in pods]} are ready", probe)
        return time.monotonic() - started

    async def close(self) -> None:
        for pod in self.pods.values():
            await pod.kill()
        self.network.close()
