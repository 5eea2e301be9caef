"""Stands in for Chaos Mesh's controller, for the two actions that are simple to carry out as it does."""

from __future__ import annotations

import random
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from tests.history import ROOT
from tests.kube.kubectl import items, kubectl, start_idle_pod

DEFINITION = ROOT / "tests/deploy/schemas/chaos-mesh/chaos-mesh.org_podchaos.yaml"
KILL = 'kill -KILL $(grep -ls "$1" /proc/[0-9]*/cgroup | cut -d/ -f3)'
"""Only a process outside of a container can send SIGKILL to its process 1."""


def kill_pod(pod: dict, grace_seconds: int = 0) -> None:
    """The kubelet still sends SIGTERM first. `kubectl delete` would turn a grace period of 0 into 1."""
    path = f"/api/v1/namespaces/{pod['metadata']['namespace']}/pods/{pod['metadata']['name']}"
    kubectl("delete", "--raw", f"{path}?gracePeriodSeconds={grace_seconds}")


def prepare_killer(pod: dict, namespace: str) -> str:
    """Returns a pod that sees the processes of this pod's machine. Its namespace must allow that."""
    machine = pod["spec"]["nodeName"]
    name = f"killer-{machine}"[:63].replace(".", "-").rstrip("-")
    if not kubectl("-n", namespace, "get", f"pod/{name}", "--ignore-not-found"):
        start_idle_pod(namespace, name, hostPID=True, nodeName=machine)
    return name


def kill_container(pod: dict, killer_namespace: str) -> None:
    (container,) = pod["status"]["containerStatuses"]
    container_id = container["containerID"].rpartition("/")[2]
    assert len(container_id) == 64, container
    killer = prepare_killer(pod, killer_namespace)
    # One of the container's other processes may have exited meanwhile, so the callers check the effect instead.
    kubectl("-n", killer_namespace, "exec", killer, "--", "sh", "-c", KILL, "sh", container_id, check=False)


def install_definition() -> None:
    kubectl("apply", "--server-side", "-f", str(DEFINITION))
    kubectl("wait", "--for=condition=Established", "-f", str(DEFINITION), "--timeout=5m")


@contextmanager
def chaos_controller(namespace: str, killer_namespace: str) -> Iterator[list[str]]:
    """Carries out each new PodChaos once, and yields the list of the actions that it has carried out."""
    actions, seen, stopped = [], set(), threading.Event()

    def carry_out(experiment: dict) -> None:
        spec = experiment["spec"]
        assert (spec["mode"], spec["selector"]["namespaces"]) == ("one", [namespace])
        labels = ",".join(f"{name}={value}" for name, value in spec["selector"]["labelSelectors"].items())
        if pods := items(namespace, "pods", "-l", labels, "--field-selector=status.phase=Running"):
            if spec["action"] == "pod-kill":
                kill_pod(random.choice(pods), spec.get("gracePeriod", 0))
            else:
                assert spec["action"] == "container-kill"
                kill_container(random.choice(pods), killer_namespace)
            seen.add(experiment["metadata"]["uid"])
            actions.append(spec["action"])

    def watch() -> None:
        while not stopped.wait(2):
            for experiment in items(namespace, "podchaos"):
                if experiment["metadata"]["uid"] not in seen:
                    carry_out(experiment)

    with ThreadPoolExecutor(1) as thread:
        watching = thread.submit(watch)
        try:
            yield actions
        finally:
            stopped.set()
        watching.result()
