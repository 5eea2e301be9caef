"""`make deploy`: the way back from a wrong first install, and upgrading an installation of the last release."""

import json
import shutil

import pytest

from falconq_cluster import __version__
from falconq_cluster.server.machine.versions import LATEST_VERSION
from tests.history import LAST_RELEASE, export
from tests.kube.guides import block
from tests.kube.installation import copy_checkout
from tests.kube.kubectl import image, until

pytestmark = pytest.mark.xdist_group("installing")

GUIDE = "operate/helm.md"
UPGRADE = "operate/upgrade.md"
MISTYPED = "localhost/falconq-clustr:mistyped"


def test_with_deploy_a_wrong_first_install_is_explained_and_repaired(reader):
    assert "no storage class fastest" in reader.run(f"make deploy IMAGE={image()} STORAGE_CLASS=fastest", fails=True)
    assert "takes no BASE" in reader.run(f"make deploy IMAGE={image()} BASE=shards", fails=True)
    assert "may have only letters" in reader.run("make deploy IMAGE='an image'", fails=True)
    assert "Name the pushed image" in reader.run("make deploy", fails=True)
    assert not reader.k("get", "namespace", reader.namespace, "--ignore-not-found")

    output = reader.run(f"make deploy IMAGE={MISTYPED} VOLUME_SIZE=2Gi PULL_SECRET=login TIMEOUT=30", fails=True)
    assert f"in the namespace {reader.namespace} of the context" in output
    assert "ErrImagePull" in output
    reader.append("k8s/kustomization.yaml", block(GUIDE, "FALCONQ_LOG_LEVEL"))
    assert "Published and read" in reader.run(block(GUIDE, "make deploy IMAGE="))
    assert reader.k("exec", "falconq-0", "--", "printenv", "FALCONQ_LOG_LEVEL") == "warning\n"
    assert reader.pods()["falconq-0"]["spec"]["imagePullSecrets"] == [{"name": "login"}]

    reader.k("delete", "secret/falconq-cluster-secret")
    assert "would split the cluster" in reader.run("make deploy", fails=True)


def deploy_last_release(reader):
    """Runs that release's `make deploy`, and then replaces the checkout with this one."""
    shutil.rmtree(reader.directory / "k8s")
    export(LAST_RELEASE, reader.directory, "k8s", "Makefile")
    reader.run(f"make deploy IMAGE={image('OLD_IMAGE')} VOLUME_SIZE=2Gi")
    copy_checkout(reader.directory)
    reader.connect_client(token=reader.secret("falconq-admin-token", "token"))


def status(reader):
    return json.loads(reader.falconq("cluster", "status", "--json", pod="falconq-2"))


def not_upgraded(reader):
    return [node["id"] for node in status(reader)["nodes"] if node["version"] != __version__]


def test_deploy_upgrades_the_last_release_under_load_with_all_its_data(reader):
    deploy_last_release(reader)
    reader.falconq("publish", "early", "kept")
    volumes = ("get", "pvc,secrets", "-o", "jsonpath={.items[*].metadata.uid} {.items[*].data}")
    before, deploy = reader.k(*volumes), block(UPGRADE, "make deploy")

    with reader.under_load("upgrade", is_seamless=True):
        reader.append("k8s/kustomization.yaml", block(UPGRADE, "partition"))
        reader.run(deploy)
        until("only the held pod has the old release", lambda: not_upgraded(reader) == ["falconq-0"])
        assert "Finish the upgrade first" in reader.run(block(GUIDE, "rotate-secret.sh"), fails=True)
        copy_checkout(reader.directory)
        reader.run(deploy)
        until("all pods have this release", lambda: not not_upgraded(reader))
        until("the cluster has its version", lambda: status(reader)["clusterVersion"] == LATEST_VERSION)
    assert [reader.messages("early", pod) for pod in reader.pods()] == [["kept"]] * 3
    assert reader.k(*volumes) == before


def test_helm_takes_over_the_last_release_under_load(reader):
    deploy_last_release(reader)
    reader.write_values("values.yaml", volume={"size": "2Gi"})
    with reader.under_load("move"):
        reader.run(block(GUIDE, "--take-ownership"))
    assert [pod["spec"]["containers"][0]["image"] for pod in reader.pods().values()] == [image()] * 3
