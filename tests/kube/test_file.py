"""The generated file, applied with kubectl alone."""

import json
import os
import re
import signal

import pytest

from tests.kube.chaos_mesh import chaos_mesh
from tests.kube.conftest import reserved
from tests.kube.guides import block
from tests.kube.installation import EXAMPLE_IMAGE, Installation
from tests.kube.kubectl import DEADLINE_SECONDS, image, kubectl, until

pytestmark = pytest.mark.xdist_group("file")

GUIDE = "operate/helm.md"
CHAOS = "make kube-chaos ARGS=chaos/mesh/pod-kill-leader.yaml"
ASK_ROUTES = """\
import json, sys, urllib.error, urllib.request

url, topic, token = sys.argv[1:]
headers = {"Content-Type": "application/json"} | ({"Authorization": f"Bearer {token}"} if token else {})
for path, body in (
    (f"/topic/{topic}/publish", b'{"message": "hello"}'),
    (f"/topic/{topic}/peek", None),
    (f"/topic/{topic}/consume?consumerID=reader", None),
    ("/topics", None),
    (f"/topics/{topic}/partitions", None),
):
    try:
        response = urllib.request.urlopen(urllib.request.Request(url + path, body, headers), timeout=30)
    except urllib.error.HTTPError as error:
        response = error
    print(json.dumps([response.status, response.read().decode()]))
"""


@pytest.fixture(scope="module")
def installation(tmp_path_factory):
    """The first attempt has an image that no machine has. The members may share a machine, and request less of it."""
    made = Installation(tmp_path_factory.mktemp("checkout"), "file-test")
    file = made.directory / "k8s/falconq.yaml"
    text = file.read_text().replace("kubernetes.io/hostname", "example.com/no-label").replace("cpu: 500m", "cpu: 50m")
    with reserved(made.namespace, made.clients):
        file.write_text(made.adapted(text.replace("image: falconq-cluster", "image: localhost/mistyped")))
        made.run(block("operate/kubernetes-walkthrough.md", "kubectl create namespace falconq"))
        until("no pod finds its image", lambda: made.k("get", "pods").count("ImagePull") == 3)
        file.write_text(made.adapted(text.replace("image: falconq-cluster", f"image: {EXAMPLE_IMAGE}")))
        made.run(f"kubectl apply -f k8s/falconq.yaml\n{block(GUIDE, 'delete pod -l')}")
        made.k("rollout", "status", "statefulset/falconq", "--timeout=10m")
        made.connect_client()
        yield made


def ask_routes(installation, pod, token):
    """Returns the status and the body of each original route."""
    url = f"http://{pod}.falconq-peers.{installation.namespace}.svc:8080"
    output = kubectl(*installation.in_client("python", "-c", ASK_ROUTES, url, f"of-{pod}", token))
    return list(zip(*map(json.loads, output.splitlines()), strict=True))


def test_each_of_three_pods_answers_the_five_original_routes_with_a_token_and_401_without(installation):
    assert list(installation.pods()) == ["falconq-0", "falconq-1", "falconq-2"]
    for pod in installation.pods():
        statuses, (_, peeked, consumed, topics, _) = ask_routes(
            installation, pod, installation.secret("falconq-admin-token", "token")
        )
        assert statuses == (200,) * 5
        assert ("hello" in peeked, "hello" in consumed, f"of-{pod}" in topics) == (True, True, True)
        assert ask_routes(installation, pod, "")[0] == (401,) * 5


def test_kustomize_changes_nothing_and_deploy_leaves_it_alone(installation):
    generation = ("get", "statefulset/falconq", "-o", "jsonpath={.metadata.generation}")
    before = installation.k(*generation)
    installation.run("kubectl apply -k k8s/")
    assert "installed there in another way" in installation.run(f"make deploy IMAGE={image()}", fails=True)
    assert installation.k(*generation) == before


def test_a_chaos_run_finds_its_target_and_is_valid_through_a_deleted_leaders_pod(installation):
    leader = until("there is a leader", lambda: installation.status()["leader"])
    before = installation.pods()[leader]["metadata"]["uid"]
    with chaos_mesh(installation) as controller:
        output = installation.run(CHAOS, HOLD="5")
    assert controller.injected == ["pod-kill-leader"]
    assert installation.pods()[leader]["metadata"]["uid"] != before
    assert re.search(r"^valid: ", output, re.MULTILINE)


def test_an_interrupted_chaos_run_leaves_no_topic_behind(installation):
    # This is what `make kube-chaos` runs. With exec, the exit code is that of the run and not that of the shell.
    command = "exec chaos/mesh/in-turn.sh --judge chaos/mesh/pod-kill-leader.yaml"
    with chaos_mesh(installation), installation.shell(command, HOLD="600") as run:
        assert any(line.startswith("Injected into") for line in run.stdout)
        assert "judged-" in installation.falconq("topic", "list")
        os.killpg(run.pid, signal.SIGINT)
        output, _ = run.communicate(timeout=DEADLINE_SECONDS)
    assert (run.returncode, output.splitlines()[-1]) == (1, "Interrupted."), output
    assert "judged-" not in installation.falconq("topic", "list")
    assert "chaos" not in installation.k("get", "pods,configmaps,podchaos", "-o", "name")


def test_uninstalling_keeps_the_secrets_and_the_data(installation):
    installation.falconq("publish", "orders", "kept")
    installation.run(block(GUIDE, "app.kubernetes.io/instance"))
    until("the pods are gone", lambda: not installation.pods())
    assert not installation.k("get", "-f", str(installation.directory / "k8s/falconq.yaml"), "--ignore-not-found")
    installation.run("kubectl apply -f k8s/falconq.yaml")
    installation.k("rollout", "status", "statefulset/falconq", "--timeout=10m")
    assert installation.messages("orders") == ["kept"]
