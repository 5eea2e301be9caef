"""kubectl for scripts under test: what needs a cluster is done to pods of processes.

Rules: what kubectl can do without a cluster is done by the real one. A command that is not known fails the script.
"""

import asyncio
import base64
import shutil
import subprocess
import sys
from pathlib import Path
from types import TracebackType
from typing import Any, Self

import yaml
from aiohttp import web

from tests.deploy.pods import Pods, mounted
from tests.deploy.tools import only, peers_of, run, tool

PROGRAM = """\
#!{python}
import base64, json, os, subprocess, sys, urllib.request
words = sys.argv[1:]
if "--dry-run=client" in words or "--local" in words:
    os.execv({real!r}, [{real!r}, *words])
is_read = words[-2:] == ["-f", "-"] or words[2:4] == ["exec", "-i"]
stdin = base64.b64encode(sys.stdin.buffer.read()).decode() if is_read else ""
request = urllib.request.Request({url!r}, json.dumps({{"words": words, "stdin": stdin}}).encode())
with urllib.request.urlopen(request) as answer:
    said = json.load(answer)
print(said["text"], end="")
print(said["text"] if said["code"] else "", end="", file=sys.stderr)
sys.exit(said["code"])
"""
JOB_SECONDS = 60.0


class FakeKubectl:
    """Obeys a script's kubectl over these pods; `words` has what it was told."""

    def __init__(self, pods: Pods, directory: Path) -> None:
        self._pods = pods
        self._directory = directory
        self._runner: web.AppRunner | None = None
        self._deletions: asyncio.Task[list[int]] | None = None
        self._hands: dict[str, dict[str, Any]] = {}
        """Pods that only wait to be told what to do."""
        self._is_deleted = False
        """Whether the StatefulSet is."""
        self._labels: dict[str, str] = {}
        """The number of members that the script has written into a pod's labels."""
        self.refuses_once: list[str] = []
        """Beginnings of commands that fail the next time, as if the connection broke."""
        self.words: list[str] = []

    async def __aenter__(self) -> Self:
        application = web.Application()
        application.router.add_post("/", self._answer)
        self._runner = web.AppRunner(application)
        await self._runner.setup()
        site = web.TCPSite(self._runner, "127.0.0.1", 0)
        await site.start()
        host, port = self._runner.addresses[0][:2]
        program = self._directory / "kubectl"
        program.parent.mkdir()
        text = PROGRAM.format(python=sys.executable, real=tool("kubectl"), url=f"http://{host}:{port}/")
        program.write_text(text)
        program.chmod(0o755)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        assert self._runner is not None
        await self._runner.cleanup()

    async def _answer(self, request: web.Request) -> web.Response:
        told = await request.json()
        words = [word for word in told["words"] if not word.startswith("--timeout=")]
        if words[:2] == ["-n", "falconq"]:
            words = words[2:]
        self.words.append(" ".join(words))
        if self.refuses_once and self.words[-1].startswith(self.refuses_once[0]):
            return web.json_response({"text": f"interrupted at {self.refuses_once.pop(0)}", "code": 1})
        try:
            text, code = await self._obey(words, base64.b64decode(told["stdin"])), 0
        except (AssertionError, LookupError, TimeoutError) as error:
            text, code = repr(error), 1
        return web.json_response({"text": text, "code": code})

    async def _obey(self, words: list[str], stdin: bytes) -> str:
        stateful = only(self._pods.resources, "StatefulSet")
        match words:
            case ["config", "current-context"]:
                return "fake"
            case ["get", "statefulsets", "-o", path]:
                return "" if self._is_deleted else await asyncio.to_thread(_printed, stateful, _of_one_item(path))
            case ["get", "services", "-o", path]:
                peers = only(self._pods.resources, "Service", "falconq-peers")
                return await asyncio.to_thread(_printed, peers, _of_one_item(path))
            case ["get", "statefulset/falconq", "-o", path]:
                assert not self._is_deleted, "not found"
                return await asyncio.to_thread(_printed, stateful, path)
            case ["get", "pod", *names, "--ignore-not-found", "-o", "name"]:
                return "".join(f"pod/{name}\n" for name in names if name in self._pods.pods)
            case ["get", claim, "-o", "name"]:
                assert (self._pods.directory / claim.removeprefix("pvc/data-")).is_dir(), "not found"
            case ["get", "secret/falconq-tls", *_]:
                return base64.b64encode(self._pods.secrets.get("falconq-tls", {}).get("ca.crt", "").encode()).decode()
            case ["scale", "statefulset/falconq", word]:
                self._scale(int(word.removeprefix("--replicas=")))
            case ["delete", "statefulset/falconq", "--cascade=orphan"]:
                self._is_deleted = True
            case ["label", pod, label, "--overwrite"]:
                self._labels[pod.removeprefix("pod/")] = label.removeprefix("falconq.io/members=")
            case ["wait", "--for=delete", *_]:
                assert self._deletions is not None
                return f"exit codes {await self._deletions}"
            case ["delete", claim, "--ignore-not-found"] if claim.startswith("pvc/data-"):
                owner = claim.removeprefix("pvc/data-")
                assert owner not in self._pods.pods, "the volume is in use"
                shutil.rmtree(self._pods.directory / owner, ignore_errors=True)
            case ["delete", *names, "--ignore-not-found"] if names[0].startswith("pod/falconq-restore-"):
                for name in names:
                    self._hands.pop(name.removeprefix("pod/"), None)
            case ["apply", *_, "-f", "-"]:
                for resource in yaml.safe_load_all(stdin):
                    self._create(resource)
            case ["wait", "--for=condition=Ready", *names]:
                assert {name.removeprefix("pod/") for name in names} == self._hands.keys()
            case ["exec", pod, "--", *command] if pod in self._pods.pods:
                code, said = await self._pods.pods[pod].execute(*command)
                assert code == 0, said
                return said
            case ["exec", "-i", pod, "--", *command] | ["exec", pod, "--", *command]:
                done = await asyncio.to_thread(self._run, pod, self._hands[pod], command, stdin)
                assert done.returncode == 0, done.stdout
                return done.stdout.decode()
            case ["apply", "-f", file]:
                self._apply(list(yaml.safe_load_all(await asyncio.to_thread(Path(file).read_text))))
            case ["wait", "statefulset/falconq", condition] if "updatedReplicas" in condition:
                await self._roll()
            case ["rollout", "status", "statefulset/falconq"]:
                await self._pods.wait_ready(list(self._pods.pods.values()))
            case _:
                raise LookupError(f"kubectl {words} is not known here")
        return ""

    def _create(self, resource: dict[str, Any]) -> None:
        name = resource["metadata"]["name"]
        if resource["kind"] == "Pod":
            self._hands[name] = resource["spec"]
        elif resource["kind"] == "Secret":
            self._pods.secrets[name] = {key: base64.b64decode(data).decode() for key, data in resource["data"].items()}

    def _apply(self, rendered: list[dict[str, Any]]) -> None:
        is_same = _members_of(rendered) == _members_of(self._pods.resources)
        assert is_same or self._is_deleted, "updates to statefulset spec for fields other than ... are forbidden"
        labels = {self._labels.get(name, _members_of(self._pods.resources)) for name in self._pods.pods}
        assert labels == {_members_of(rendered)}, "the StatefulSet would not adopt the pods"
        self._is_deleted = False
        self._pods.resources = rendered
        self._scale(only(rendered, "StatefulSet")["spec"]["replicas"])

    def _scale(self, replicas: int) -> None:
        only(self._pods.resources, "StatefulSet")["spec"]["replicas"] = replicas
        count = len(self._pods.pods)
        for ordinal in range(count, replicas):
            self._pods.add(ordinal)
        if replicas < count:
            self._deletions = asyncio.create_task(_all([self._delete(f"falconq-{n}") for n in range(replicas, count)]))

    async def _delete(self, name: str) -> int:
        code = await self._pods.pods[name].delete()
        del self._pods.pods[name]
        return code

    async def _roll(self) -> None:
        """Replaces the pods that have another list of members, the last one first."""
        await self._pods.wait_ready(list(self._pods.pods.values()))
        for ordinal in reversed(range(len(self._pods.pods))):
            pod = self._pods.pods[f"falconq-{ordinal}"]
            if pod.spec.environment["FALCONQ_PEERS"] != peers_of(self._pods.resources):
                assert await pod.delete() == 0
                await self._pods.wait_ready([self._pods.add(ordinal)])

    def _run(
        self, name: str, pod: dict[str, Any], command: list[str], stdin: bytes
    ) -> subprocess.CompletedProcess[bytes]:
        """The command, on the claimed volume."""
        (container,) = pod["containers"]
        (volume,) = pod["volumes"]
        (mount,) = container["volumeMounts"]
        image = only(self._pods.resources, "StatefulSet")["spec"]["template"]["spec"]["containers"][0]["image"]
        assert container["image"] == image
        owner = name if "emptyDir" in volume else volume["persistentVolumeClaim"]["claimName"].removeprefix("data-")
        path = self._pods.directory / owner
        if "emptyDir" in volume:
            path.mkdir(exist_ok=True)
        assert path.is_dir(), f"there is no volume of {owner}"
        environment = {variable["name"]: variable["value"] for variable in container.get("env", ())}
        done = subprocess.run(
            [shutil.which("unshare") or "unshare", "--mount", *mounted({path: mount["mountPath"]}, command)],
            env={**environment, "PATH": f"{self._pods.image.programs}:/usr/sbin:/usr/bin:/sbin:/bin"},
            input=stdin,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            timeout=JOB_SECONDS,
            check=False,
        )
        print(f"--- {name} exits with {done.returncode}\n{done.stdout.decode()}")
        return done


def _printed(resource: dict[str, Any], output: str) -> str:
    """The real kubectl evaluates the template."""
    words = ("patch", "--local", "-f", "-", "--type", "merge", "-p", "{}", "-o", output)
    return run(tool("kubectl"), *words, stdin=yaml.safe_dump(resource))


def _of_one_item(output: str) -> str:
    return output.replace("{range .items[*]}", "").removesuffix("{end}")


def _members_of(resources: list[dict[str, Any]]) -> str:
    return str(only(resources, "StatefulSet")["spec"]["selector"]["matchLabels"]["falconq.io/members"])


async def _all(works: list[Any]) -> list[int]:
    return list(await asyncio.gather(*works))
