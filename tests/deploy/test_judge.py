"""Load and judge run as the rendered Job over pods as they are rendered, in containers, while the leader is killed."""

import json
from asyncio import to_thread
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from chaos.judge.history import read_history
from chaos.judge.judge import judge
from tests.cluster.support.clients import Http
from tests.cluster.support.waiting import until
from tests.deploy.containers import HARDENED, IMAGE, Container, Podman, wait_ready
from tests.deploy.pods import ADMIN_TOKEN, SECRETS
from tests.deploy.podspec import VARIABLE, pod_spec
from tests.deploy.tools import only, render, shipped

SECONDS = 20
KILLS = 3


@pytest.fixture
def pods(podman: Podman, tmp_path: Path) -> Iterator[list[Container]]:
    """The pods of the generated file, found by their names and behind the name of the Service."""
    resources = shipped()
    podman.network += "j"
    podman("network", "create", podman.network)
    service = only(resources, "Service")["metadata"]["name"]
    peers = only(resources, "StatefulSet")["spec"]["serviceName"]
    made = []
    for number in range(only(resources, "StatefulSet")["spec"]["replicas"]):
        spec = pod_spec(resources, f"falconq-{number}", secrets=SECRETS, address="")
        assert spec.command == ["falconq", "serve"], "as the image does without a command"
        node = Container(podman, f"judged-{number}", spec.environment)
        places: list[str] = []
        for place, files in spec.secrets.items():
            for name, text in files.items():
                path = tmp_path / f"{node.name}-{name}"
                path.write_text(text)
                places += ["--volume", f"{path}:{place}/{name}:ro"]
        advertised = spec.environment["FALCONQ_HTTP_ADVERTISE"].rpartition(":")[0]
        names = {spec.name, f"{spec.name}.{peers}", advertised, service}
        aliases = [word for name in names for word in ("--network-alias", name)]
        node.run("--network", podman.network, *aliases, *places)
        node.find()
        made.append(node)
    yield made
    for node in made:
        print(f"--- {node.name}\n{node.log[-2000:]}")
        podman("rm", "--force", "--time", "0", "--volumes", node.name)
    podman("network", "rm", "--force", podman.network)
    podman.network = podman.network.removesuffix("j")


def job_words(resources: list[dict[str, Any]], **settings: str) -> list[str]:
    """Podman's words for the Job's image and command, with these values of its environment."""
    (container,) = only(resources, "Job", "falconq-judge")["spec"]["template"]["spec"]["containers"]
    environment = {one["name"]: one["value"] for one in container["env"]} | settings
    arguments = [VARIABLE.sub(lambda found: environment[found[1]], word) for word in container["args"]]
    variables = [f"--env={name}={value}" for name, value in environment.items()]
    return ["--no-healthcheck", *variables, f"--entrypoint={json.dumps(container['command'])}", IMAGE, *arguments]


async def test_the_job_judges_pods_that_are_killed_and_its_exit_code_is_the_verdict(
    podman: Podman, pods: list[Container], http: Http, tmp_path: Path
) -> None:
    runs = tmp_path / "runs"
    runs.mkdir()
    runs.chmod(0o777)
    names = {f"falconq-{number}": node for number, node in enumerate(pods)}
    await wait_ready(http, pods)
    words = job_words(render("chaos/mesh/judge"), SECONDS=str(SECONDS))
    token = tmp_path / "token"
    token.write_text(ADMIN_TOKEN)
    volumes = ("--volume", f"{runs}:/runs", "--volume", f"{token}:/run/secrets/falconq/token:ro")
    place = ("--network", podman.network, *volumes)
    await to_thread(podman, "run", "--detach", "--name", "judge", *place, *HARDENED, *words)

    job = only(render("chaos/mesh/judge"), "Job", "falconq-judge")
    probe = job["spec"]["template"]["spec"]["containers"][0]["readinessProbe"]["exec"]["command"]

    def history() -> Path | None:
        return next(runs.glob("*/history.jsonl"), None)

    async def has_load() -> bool:
        return (await to_thread(podman.attempt, "exec", "judge", *probe)).returncode == 0

    await until("load has begun", has_load)
    for _ in range(KILLS):
        leader = await leader_name(http, pods)
        await to_thread(podman, "kill", names[leader].name)
        await leader_name(http, [node for name, node in names.items() if name != leader])
        await to_thread(names[leader].start)
        await wait_ready(http, pods)

    async def has_ended() -> bool:
        return bool((await to_thread(podman.inspect, "judge"))["State"]["Status"] == "exited")

    await until("the job has ended", has_ended, timeout=180)
    state = podman.inspect("judge")["State"]
    said = podman.attempt("logs", "judge")
    podman("rm", "--force", "judge")
    print(said.stdout, said.stderr)
    assert state["ExitCode"] == 0, said.stdout
    path = history()
    assert path is not None
    assert (path.parent / "verdict.txt").read_text().startswith("valid")
    assert "not ready" in (path.parent / "report.html").read_text(), "the killed pods were seen"
    events = list(read_history(path))
    asked = {event.node for event in events if event.e == "invoke"}
    assert asked == {*names, "service"}
    # The same history without one message that was stored: the judge is no rubber stamp.
    lines = path.read_bytes().splitlines(keepends=True)
    for number, line in enumerate(lines):
        event = json.loads(line)
        if event["f"] == "stored" and event["rows"]:
            del event["rows"][len(event["rows"]) // 2]
            lines[number] = json.dumps(event).encode() + b"\n"
            break
    path.write_bytes(b"".join(lines))
    assert judge(read_history(path)).kind == "invalid"


async def leader_name(http: Http, nodes: list[Container]) -> str:
    """The leader that one of these knows."""

    async def probe() -> str | None:
        for node in nodes:
            answer = await http.ask(node, "/v1/cluster")
            if answer is not None and answer.body.get("leader"):
                return str(answer.body["leader"])
        return None

    return await until("a leader", probe)
