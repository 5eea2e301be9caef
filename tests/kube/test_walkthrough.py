"""The operators' walkthrough, with each of its commands as it is written, and in one shell."""

import re

import pytest
import yaml

from chaos.kube.aiming import parts
from tests.kube.chaos_mesh import chaos_mesh
from tests.kube.conftest import reserved
from tests.kube.guides import block, blocks
from tests.kube.installation import Installation
from tests.kube.kubectl import items

pytestmark = pytest.mark.xdist_group("walkthrough")

GUIDE = "operate/kubernetes-walkthrough.md"


@pytest.fixture
def reader(tmp_path):
    """The manifests get the test's namespaces. The members may share a machine, and request less of it."""
    made = Installation(tmp_path, "walkthrough")
    for file in (*tmp_path.glob("k8s/*.yaml"), *tmp_path.glob("chaos/mesh/**/*.yaml")):
        text = made.adapted(file.read_text())
        text = re.sub(r"namespaces: \[falconq\]", f"namespaces: [{made.namespace}]", text)
        text = text.replace("//falconq.falconq:", f"//falconq.{made.namespace}:")
        file.write_text(text.replace("kubernetes.io/hostname", "example.com/no-label").replace("cpu: 500m", "cpu: 50m"))
    with reserved(made.namespace, made.clients):
        yield made


def unmatched_experiments(reader):
    """Returns the shipped files with a selector that matches no pod."""
    pods = [pod["metadata"]["labels"] for pod in items(reader.namespace, "pods")]
    return {
        file.stem
        for file in reader.directory.glob("chaos/mesh/*.yaml")
        for part in parts(yaml.safe_load(file.read_text()))
        if "selector" in part and not any(part["selector"]["labelSelectors"].items() <= pod.items() for pod in pods)
    }


def test_kubectl_alone_leads_from_an_empty_cluster_to_a_judged_kill(reader):
    build, *steps = blocks(GUIDE, end="## More experiments")
    assert build == block(GUIDE, "podman build"), "the runner has built the image"
    labelling = steps.index(block(GUIDE, "get pods -L"))

    output = reader.run("".join(steps[:labelling]))
    assert len(re.findall(r'"message": ?"books"', output)) == 2, "it was peeked and consumed"
    assert '"app-17.tar.gz"' in output
    assert "the backup is intact" in output
    assert "backup" not in reader.k("exec", "falconq-0", "--", "ls", "-R", "/var/lib/falconq")
    assert {"pod-kill-leader", "pod-kill-follower"} <= unmatched_experiments(reader)

    output = reader.run(steps[labelling])
    roles = dict(re.findall(r"^(falconq-\d) .* (leader|follower)$", output, re.MULTILINE))
    assert sorted(roles.values()) == ["follower", "follower", "leader"]
    leader = reader.status()["leader"]
    assert roles[leader] == "leader"
    assert unmatched_experiments(reader) == set()

    before = reader.pods()[leader]["metadata"]["uid"]
    with chaos_mesh(reader) as controller:
        output = reader.run("".join(steps[labelling + 1 :]))
    assert controller.injected == ["pod-kill-leader", "pod-kill-follower"]
    assert reader.pods()[leader]["metadata"]["uid"] != before
    assert re.search(r"^valid: ", output, re.MULTILINE)
    assert reader.messages("shipments") == ["books"]
    assert not re.search("labeller|judge", reader.k("get", "deploy,job,networkpolicy,role,sa", "-o", "name"))
