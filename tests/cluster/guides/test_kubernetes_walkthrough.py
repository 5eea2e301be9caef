"""What the Kubernetes walkthrough and its manifests ask of a node works with the tokens that they create."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from chaos.discovery import Credentials, discover
from falconq_cluster.client import Client
from falconq_cluster.client.errors import Forbidden
from tests.cluster.support.processes import free_ports
from tests.cluster.support.single import single_node
from tests.cluster.support.waiting import DEADLINE_SECONDS
from tests.deploy.tools import ROOT, only, running
from tests.kube.guides import block

GUIDE = "operate/kubernetes-walkthrough.md"
ADMIN = "the-admin-token-of-this-test"


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with single_node(tmp_path_factory.mktemp("node"), token=ADMIN, admin_token=ADMIN) as started:
        yield started


def environment(**variables):
    others = {name: value for name, value in os.environ.items() if not name.startswith("FALCONQ_")}
    return others | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"} | variables


def shell(commands, **variables):
    """Runs the commands without their calls of kubectl, but with what those execute in a pod."""
    commands = re.sub(r"kubectl -n \w+ exec \S+ -- ", "", commands)
    commands = "".join(line for line in commands.splitlines(True) if not line.startswith(("kubectl", "kill")))
    done = subprocess.run(
        ["bash", "-euc", commands.replace("falconq ", f"{sys.executable} -m falconq_cluster ")],
        env=environment(**variables),
        capture_output=True,
        text=True,
        timeout=DEADLINE_SECONDS,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


def manifest(path):
    return list(yaml.safe_load_all((ROOT / path).read_text()))


@pytest.mark.needs("curl")
def test_the_applications_token_serves_the_routes_the_worker_and_the_wait_for_a_result(node, tmp_path):
    token = shell(
        f'{block(GUIDE, "token create shop")}echo "$token"', FALCONQ_URL=node.url, FALCONQ_TOKEN=ADMIN
    ).strip()
    output = shell(block(GUIDE, "port-forward").replace("http://127.0.0.1:8081", node.url), token=token)
    assert len(re.findall(r'"message": ?"books"', output)) == 2, "it was peeked and consumed"

    resources, variables = manifest("k8s/worker.yaml"), {"FALCONQ_URL": node.url, "FALCONQ_TOKEN": token}
    (tmp_path / "builder.py").write_text(only(resources, "ConfigMap", "builder")["data"]["builder.py"])
    (container,) = only(resources, "Deployment", "builder")["spec"]["template"]["spec"]["containers"]
    words = [word.replace("0.0.0.0:8000", f"127.0.0.1:{free_ports(1)[0]}") for word in container["command"][1:]]
    path = os.pathsep.join((str(tmp_path), str(ROOT)))
    with running([sys.executable, "-m", "falconq_cluster", *words], env=environment(PYTHONPATH=path, **variables)):
        assert shell(block(GUIDE, "k8s/worker.yaml", "--wait"), **variables) == '"app-17.tar.gz"\n'


async def test_the_labellers_token_finds_the_members_and_reads_no_message(node, tmp_path):
    pod = only(manifest("chaos/mesh/judge/labeller.yaml"), "Deployment", "falconq-labeller")["spec"]["template"]["spec"]
    assert [mount["name"] for mount in pod["containers"][0]["volumeMounts"]] == ["own"]
    for name in ("secrets/admin", "labeller"):
        (tmp_path / name).mkdir(parents=True)
    (tmp_path / "secrets/admin/token").write_text(ADMIN)
    script = pod["initContainers"][0]["command"][-1].replace("/run/", f"{tmp_path}/")
    for _ in range(2):  # Each new pod replaces the token.
        shell(script.replace("http://falconq:8080", node.url))
    credentials = Credentials.from_directory(tmp_path / "labeller")
    async with credentials.session() as session:
        assert (await discover(session, node.url)).shards == {"shard-0": {"n1": node.url}}
    with Client(node.url, token=credentials.token) as client, pytest.raises(Forbidden):
        client.peek("shipments")
