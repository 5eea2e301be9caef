"""Installing with kustomize, the way back from a wrong first install, and the upgrade from the last release."""

from __future__ import annotations

import json
import shutil

import pytest
import yaml

from falconq_cluster import __version__
from falconq_cluster.machine.versions import LATEST_VERSION
from tests.history import LAST_RELEASE, export
from tests.kube.guides import block
from tests.kube.installation import copy_checkout
from tests.kube.kubectl import image, items, until

pytestmark = pytest.mark.xdist_group("installing")

GUIDE = "operate/kubernetes.md"
BY_HAND = "reference/manifests.md"
MISTYPED = "localhost/falconq-clustr:mistyped"


def write_overlay(reader, text):
    """The guide's file for the namespace is changed as a reader with another namespace would change it."""
    reader.overlay.parent.mkdir(exist_ok=True)
    reader.overlay.write_text(reader.adapted(text))
    file = reader.directory / "k8s/namespace.yaml"
    file.write_text(file.read_text().replace("name: falconq\n", f"name: {reader.namespace}\n"))


def test_with_deploy_a_wrong_first_install_is_explained_and_repaired(reader):
    assert "no storage class fastest" in reader.run(f"make deploy IMAGE={image()} STORAGE_CLASS=fastest", fails=True)
    assert not reader.overlay.exists()
    assert not reader.k("get", "namespace", reader.namespace, "--ignore-not-found")

    output = reader.run(f"make deploy IMAGE={MISTYPED}", fails=True)
    assert output.startswith(f"Deploying to the namespace {reader.namespace} of the kubectl context")
    assert "Check IMAGE" in output
    reader.overlay.write_text(reader.overlay.read_text().replace("LOG_LEVEL=info", "LOG_LEVEL=loud"))
    assert "log_level" in reader.run(block(GUIDE, "make deploy IMAGE="), fails=True).lower()
    reader.overlay.write_text(reader.overlay.read_text().replace("LOG_LEVEL=loud", "LOG_LEVEL=info"))
    assert "Published and read" in reader.run("make deploy")


def test_by_hand_a_wrong_first_install_is_repaired(reader):
    """On one machine, the first attempt leaves one pod running and two without a machine."""
    write_overlay(reader, block(GUIDE, "kind: Kustomization"))
    reader.run(block(BY_HAND, "k8s/namespace.yaml"))
    if len(items(reader.namespace, "nodes")) == 1:
        assert "one-machine" in reader.run("make deploy TIMEOUT=10", fails=True)
    reader.overlay.write_text(
        reader.overlay.read_text().replace("# - ../../components/one-", "- ../../components/one-")
    )
    reader.run(block(BY_HAND, "apply -k", "delete pod -l"))
    assert '"hello"' in reader.run(block(BY_HAND, "publish greetings")).splitlines()


def test_the_top_folder_needs_one_step_and_deleting_it_keeps_the_namespace_the_secrets_and_the_data(reader):
    """The overlay's image is not on the test's machine, so the program of `make deploy` takes over."""
    prod = reader.directory / "k8s/overlays/prod/kustomization.yaml"
    prod.write_text(prod.read_text().replace("namespace: falconq", f"namespace: {reader.namespace}"))
    assert f'namespaces "{reader.namespace}" not found' in reader.run("kubectl apply -k k8s/", fails=True)
    output = reader.run(block(BY_HAND, "--prepare"))
    assert ("its own machine" in output) == (len(items(reader.namespace, "nodes")) == 1)
    until("only the image is missing", lambda: "ImagePull" in reader.k("get", "pods"))

    def kept():
        return reader.k("get", "secrets,pvc", "-o", "jsonpath={.items[*].metadata.uid} {.items[*].data}")

    until("each member has its claim", lambda: len(items(reader.namespace, "pvc")) == 3)
    before = kept()
    reader.run(block(BY_HAND, "--prepare"))
    deploy = f"python3 k8s/deploy --namespace {reader.namespace} --image {image()}"
    assert "kubectl delete -k k8s/" in reader.run(deploy, fails=True)
    reader.run("kubectl delete -k k8s/")
    assert (kept(), reader.k("get", "namespace", reader.namespace, "-o", "jsonpath={..phase}")) == (before, "Active")
    assert "Published and read" in reader.run(deploy)


def test_the_dev_overlay_takes_the_guides_settings(reader):
    write_overlay(reader, block(GUIDE, "kind: Kustomization").replace("../prod", "../dev"))
    assert "Published and read" in reader.run("make deploy")
    assert list(reader.pods()) == ["falconq-0"]


def test_an_upgrade_from_the_last_release_under_load_loses_nothing(reader):
    shutil.rmtree(reader.directory / "k8s")
    old = export(LAST_RELEASE, reader.directory, "k8s", "docs")
    overlay = yaml.safe_load(block(GUIDE, "kind: Kustomization", root=old))
    name, _, tag = image("OLD_IMAGE").rpartition(":")
    overlay["images"][0] |= {"newName": name, "newTag": tag}
    overlay["components"] = ["../../components/one-machine", "../../components/access"]
    small = [{"op": "add", "path": "/spec/template/spec/containers/0/resources/requests/cpu", "value": "50m"}]
    overlay["patches"] = [{"target": {"kind": "StatefulSet"}, "patch": json.dumps(small)}]
    write_overlay(reader, "")
    reader.overlay.write_text(yaml.safe_dump(overlay | {"namespace": reader.namespace}))
    reader.run(block(BY_HAND, "k8s/namespace.yaml"))
    reader.k("rollout", "status", "statefulset/falconq", "--timeout=10m")

    kept = reader.overlay.read_text()
    copy_checkout(reader.directory)
    reader.overlay.parent.mkdir()
    reader.overlay.write_text(kept)
    # The guide's command for a client's token may be newer than that release.
    reader.connect_client(token=reader.secret("falconq-admin-token", "token"))

    def status():
        return json.loads(reader.k("exec", "falconq-2", "--", "falconq", "cluster", "status", "--json"))

    def not_upgraded():
        return [node["id"] for node in status()["nodes"] if node["version"] != __version__]

    with reader.under_load("upgrade"):
        with reader.edited_overlay() as overlay:
            overlay["patches"] += yaml.safe_load(block("operate/upgrade.md", "partition"))["patches"]
        reader.run(block("operate/upgrade.md", "make deploy"))
        until("only the held pod has the old release", lambda: not_upgraded() == ["falconq-0"])
        assert "Finish the upgrade first" in reader.run(block(GUIDE, "rotate-secret.sh"), fails=True)
        with reader.edited_overlay() as overlay:
            overlay["patches"].pop()
        reader.run(block("operate/upgrade.md", "make deploy"))
        until("all pods have this release", lambda: not not_upgraded())
        until("the cluster has its version", lambda: status()["clusterVersion"] == LATEST_VERSION)
