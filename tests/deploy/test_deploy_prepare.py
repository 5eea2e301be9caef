"""One step creates what `kubectl apply -k` needs on a new cluster, and changes nothing that exists."""

from __future__ import annotations

import json
import re
import runpy
import subprocess
import sys

import pytest
import yaml

from tests.deploy.tools import ROOT, need, only, render
from tests.kube.guides import block


class Cluster:
    """Stands in for the kubectl commands that need a cluster. It has one machine, and these objects."""

    def __init__(self, *objects):
        self.objects, self.created = objects, []

    def attempt(self, *words, stdin=""):
        def of_kind(*kinds):
            return [each for each in (*self.objects, *self.created) if each["kind"] in kinds]

        output = error = ""
        match words[:2]:
            case ["create", "-f"]:
                self.created.append(yaml.safe_load(stdin))
            case ["get", "namespace"]:
                error = "" if of_kind("Namespace") else "Error from server (NotFound)"
            case ["get", "secrets"]:
                output = " ".join(each["metadata"]["name"] for each in of_kind("Secret"))
            case ["get", "statefulsets,pods"]:
                output = json.dumps({"items": of_kind("StatefulSet", "Pod")})
            case ["get", "nodes"]:
                output = json.dumps({"items": [{"spec": {}}]})
            case _:
                pytest.fail(f"The step must not run kubectl {words}.")
        return subprocess.CompletedProcess(words, int(bool(error)), output, error)


@pytest.fixture
def prepare(monkeypatch, tmp_path):
    """Runs the step that k8s/kustomization.yaml names, and returns what it has created."""
    need("kubectl")
    configuration = {
        "current-context": "test",
        "contexts": [{"name": "test", "context": {"cluster": "test"}}],
        "clusters": [{"name": "test", "cluster": {"server": "http://127.0.0.1:1"}}],
    }
    (tmp_path / "config").write_text(json.dumps(configuration))
    monkeypatch.setenv("KUBECONFIG", str(tmp_path / "config"))
    monkeypatch.chdir(ROOT)
    monkeypatch.syspath_prepend(ROOT / "k8s/deploy")
    step = re.search(r"^#   (python3 .*)", (ROOT / "k8s/kustomization.yaml").read_text(), re.MULTILINE)[1]
    assert block("reference/manifests.md", "--prepare").splitlines() == [step, "kubectl apply -k k8s/"]
    _, program, option, top = step.split()

    def run(cluster, overlay=top):
        monkeypatch.setattr("kubectl.Kubectl.attempt", cluster.attempt)
        monkeypatch.setattr(sys, "argv", [program, option, overlay])
        runpy.run_path(f"{program}/__main__.py", run_name="__main__")
        return cluster.created

    return run


def test_a_new_cluster_gets_the_namespace_and_random_secrets_and_learns_what_else_it_needs(prepare, capsys):
    created, elsewhere = prepare(Cluster()), prepare(Cluster())
    pod = only(render("k8s"), "StatefulSet")["spec"]["template"]["spec"]
    assert created[0] == yaml.safe_load((ROOT / "k8s/namespace.yaml").read_text())
    (mounted,) = (volume["secret"] for volume in pod["volumes"])
    secret, other = (only(each, "Secret", mounted["secretName"])["stringData"] for each in (created, elsewhere))
    assert list(secret) == [item["key"] for item in mounted["items"]]
    assert secret != other
    output = capsys.readouterr().out
    assert all(words in output for words in (pod["containers"][0]["image"], "its own machine", "component access"))
    assert secret["secret"] not in output


def test_an_existing_namespace_and_secret_stay_as_they_are(prepare):
    secret = {"kind": "Secret", "metadata": {"name": "falconq-cluster-secret"}}
    assert prepare(Cluster({"kind": "Namespace"}, secret)) == []


def test_a_cluster_that_serves_gets_no_new_secret_in_place_of_a_lost_one(prepare):
    status = {"containerStatuses": [{"name": "falconq", "ready": True}]}
    pod = {"kind": "Pod", "metadata": {"name": "falconq-0"}, "status": status}
    cluster = Cluster({"kind": "Namespace"}, only(render("k8s"), "StatefulSet"), pod)
    with pytest.raises(SystemExit, match="Restore it"):
        prepare(cluster)
    assert cluster.created == []


def test_another_overlay_gets_its_own_namespace_and_only_the_secrets_that_it_mounts(prepare, capsys):
    (namespace,) = prepare(Cluster(), "k8s/overlays/dev")
    assert namespace == yaml.safe_load((ROOT / "k8s/namespace-dev.yaml").read_text())
    assert "its own machine" not in capsys.readouterr().out


def test_a_folder_without_a_cluster_is_refused(prepare):
    with pytest.raises(SystemExit, match="has no StatefulSet falconq"):
        prepare(Cluster(), "k8s/restore")
