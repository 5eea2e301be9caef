"""kubectl and waiting, for the tests' own steps."""

import json
import os
import subprocess
import time
from collections.abc import Callable

import pytest

DEADLINE_SECONDS = 600


def image(kind: str = "IMAGE") -> str:
    """The runner names the images. Without it, the current context might be a cluster that matters."""
    return os.environ.get(f"KUBE_TEST_{kind}") or pytest.exit("Run these tests with 'make kube-test'.", returncode=2)


def kubectl(*words: str, stdin: str = "", check: bool = True) -> str:
    done = subprocess.run(
        ["kubectl", *words], input=stdin, capture_output=True, text=True, check=False, timeout=DEADLINE_SECONDS + 60
    )
    assert not (check and done.returncode), f"kubectl {' '.join(words)} failed:\n{done.stdout}{done.stderr}"
    return done.stdout


def items(namespace: str, *words: str) -> list[dict]:
    return json.loads(kubectl("-n", namespace, "get", *words, "-o", "json"))["items"]


def start_idle_pod(namespace: str, name: str, **spec: object) -> None:
    """Starts a pod of the nodes' image in which the tests run commands."""
    until("the namespace has its service account", lambda: items(namespace, "serviceaccounts"))
    container = {"name": name, "image": image(), "imagePullPolicy": "IfNotPresent", "command": ["sleep", "14400"]}
    container["resources"] = {"requests": {"cpu": "20m"}}  # Without a request, it would starve beside the nodes.
    spec |= {"containers": [container], "terminationGracePeriodSeconds": 1}
    pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}
    kubectl("-n", namespace, "create", "-f", "-", stdin=json.dumps(pod))
    kubectl("-n", namespace, "wait", "--for=condition=Ready", f"pod/{name}", f"--timeout={DEADLINE_SECONDS}s")


def until(what: str, probe: Callable, pause_s: float = 1):
    """Returns the probe's first true result."""
    deadline = time.monotonic() + DEADLINE_SECONDS
    while not (result := probe()):
        assert time.monotonic() < deadline, f"Timed out waiting until {what}."
        time.sleep(pause_s)
    return result
