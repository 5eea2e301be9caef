"""Kills and evicts pods and containers."""

import json

from tests.kube.kubectl import kubectl, start_idle_pod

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


def evict(pod: dict) -> bool:
    """Returns False if the disruption budget forbids it."""
    metadata = {name: pod["metadata"][name] for name in ("namespace", "name")}
    path = "/api/v1/namespaces/{namespace}/pods/{name}/eviction".format(**metadata)
    eviction = json.dumps({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": metadata})
    return "Success" in kubectl("create", "--raw", path, "-f", "-", stdin=eviction, check=False)
