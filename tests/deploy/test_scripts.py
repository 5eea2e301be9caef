"""The scripts of the guide, on pods with volumes: scaling, certificates, and the restore of a backup."""

import asyncio
import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import aiohttp
import yaml

from tests.cluster.support.clients import Http
from tests.cluster.support.ledger import Ledger
from tests.deploy.chart import template
from tests.deploy.fake_kubectl import FakeKubectl
from tests.deploy.pods import ADMIN_TOKEN, Pods
from tests.deploy.rolling import TOPIC, check_everywhere
from tests.deploy.service import Service, Traffic
from tests.deploy.tools import ROOT

SCALE = ROOT / "k8s/scripts/scale.sh"
MakePods = Callable[..., Pods]


async def run_script(programs: Path, typed: str, *script: str | Path) -> tuple[int, str]:
    environment = {**os.environ, "PATH": f"{programs}:{Path(sys.executable).parent}:{os.environ['PATH']}"}
    process = await asyncio.create_subprocess_exec(
        *script, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
    )
    async with asyncio.timeout(300):
        said, _ = await process.communicate(f"{typed}\n".encode())
    assert process.returncode is not None
    return process.returncode, said.decode()


def scaling(directory: Path, members: int, **values: object) -> list[str | Path]:
    """Returns the command that changes the number of members by applying the chart's output."""
    file = directory / f"{members}.yaml"
    file.write_text(yaml.safe_dump_all(template(values | {"members": members})))
    return [SCALE, str(members), "kubectl", "apply", "-f", file]


async def test_three_members_become_five_and_three_again_under_load_also_when_the_script_is_interrupted(
    make_pods: MakePods, http: Http, ledger: Ledger, tmp_path: Path
) -> None:
    pods, programs = make_pods(), tmp_path / "programs"
    await pods.wait_ready(pods.start())

    async def scale(members: int, typed: str, expected: str) -> int:
        code, said = await run_script(programs, typed, *await asyncio.to_thread(scaling, tmp_path, members))
        assert expected in said, said
        return code

    async def members() -> list[str]:
        view = (await http.call("GET", f"{pods.pods['falconq-0'].url}/v1/cluster")).body
        return [node["id"] for node in view["nodes"]]

    async with FakeKubectl(pods, programs) as kubectl, Service(pods) as service:
        traffic = Traffic(http, service, ledger, topic=TOPIC, rate=20, workers=5, does_retry=True)
        async with traffic:
            assert await scale(1, "", "Name three or five members") == 1
            kubectl.refuses_once = ["label pod/", "delete pvc/data-falconq-3"]
            assert await scale(5, "", "interrupted") == 1
            assert await scale(3, "", "Finish the earlier run first") == 1
            assert await scale(5, "", "5 members serve") == 0
            assert await scale(3, "no", "Nothing was changed") == 1
            assert await members() == sorted(pods.pods) == [f"falconq-{number}" for number in range(5)]
            assert await scale(3, "remove", "interrupted") == 1
            assert await scale(3, "remove", "3 members serve") == 0
    print(traffic)
    assert not traffic.failed
    assert await members() == sorted(pods.pods) == [f"falconq-{number}" for number in range(3)]
    assert sorted(path.name for path in pods.directory.glob("falconq-?")) == sorted(pods.pods), "volumes"
    await check_everywhere(http, pods, ledger)


async def test_pods_with_the_certificates_of_the_script_form_a_cluster_that_the_script_for_scaling_may_change(
    make_pods: MakePods, tmp_path: Path
) -> None:
    secured = {"tls": {"enabled": True, "existingSecret": "falconq-tls"}, "adminPort": True}
    pods, programs = make_pods(template(secured)), tmp_path / "programs"
    script = ROOT / "k8s/scripts/certificates.sh"
    async with FakeKubectl(pods, programs) as kubectl:
        secrets = []
        for ordinals in ((0, 1), (2,)):  # The last pod has a renewed certificate.
            code, said = await run_script(programs, "", script, tmp_path / "certs")
            assert code == 0, said
            secrets.append(pods.secrets["falconq-tls"])
            for ordinal in ordinals:
                pods.add(ordinal)
        assert {name: secrets[0][name] == text for name, text in secrets[1].items()} == {
            "ca.crt": True,
            "tls.crt": False,
            "tls.key": False,
        }
        code, said = await run_script(programs, "", script, tmp_path / "other")
        assert (code, "another authority" in said) == (1, True), said
        await pods.wait_ready(list(pods.pods.values()))
        kubectl.refuses_once = ["delete statefulset"]
        _, said = await run_script(programs, "", *scaling(tmp_path, 5, **secured))
        assert "falconq-4 becomes a member" in said, said


async def test_the_script_makes_a_backup_what_the_cluster_holds_and_keeps_the_old_data(
    make_pods: MakePods, http: Http, ledger: Ledger, tmp_path: Path
) -> None:
    pods = make_pods()
    members = pods.start()
    await pods.wait_ready(members)
    for number in range(20):
        outcome = await http.publish(members[number % 3], TOPIC, f"before-{number}", ledger=ledger)
        assert outcome.kind == "acknowledged"
    backup = tmp_path / "backup"
    admin = {"Authorization": f"Bearer {ADMIN_TOKEN}"}
    asked = f"{members[1].url}/v1/cluster/backup?consistency=linearizable"
    async with aiohttp.ClientSession(headers=admin) as session, session.get(asked) as answer:
        assert answer.status == 200
        backup.write_bytes(await answer.read())
    assert (await http.publish(members[0], TOPIC, "after the backup")).kind == "acknowledged"
    script = (ROOT / "k8s/scripts/restore.sh", backup)
    async with FakeKubectl(pods, tmp_path / "programs") as kubectl:
        code, said = await run_script(tmp_path / "programs", "restore", script[0], ROOT / "Makefile")
        assert (code, "this is no backup" in said, pods.pods["falconq-0"].is_ready) == (1, True, True), said
        code, said = await run_script(tmp_path / "programs", "no", *script)
        assert (code, pods.pods["falconq-0"].is_ready) == (1, True), said
        code, said = await run_script(tmp_path / "programs", "restore", *script)
    print("\n".join(kubectl.words), said, sep="\n")
    assert code == 0, said
    await check_everywhere(http, pods, ledger)
    for pod in pods.pods.values():
        assert len(list(pod.volume.glob("data.before-*"))) == 1, pod.name
        outcome = await http.publish(pod, TOPIC, f"with the restored {pod.name}", ledger=ledger)
        assert outcome.kind == "acknowledged"
    await check_everywhere(http, pods, ledger)
